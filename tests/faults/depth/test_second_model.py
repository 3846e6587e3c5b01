"""Under `dsd up --also`, two models share one card, and each has all of its context."""

import asyncio
import os
import sys
from dataclasses import replace

import httpx

from dsd_core.local_state.home_files import Phase
from dsd_node.sizing import SECOND_CONTEXT_TOKENS
from testbed.emulation.virtual_gpu.card import MIB
from testbed.emulation.virtual_gpu.hollow_model import MODELS
from testbed.emulation.virtual_gpu.machine import pc
from testbed.emulation.virtual_gpu.model_cache import cache_hashes
from testbed.emulation.virtual_gpu.swarm import Conversation, dsd_up
from testbed.processes import run_to_end
from tests.conftest import eventually

CODER = replace(MODELS["Qwen3-0.6B"], width=1536, heads=12, kv_heads=2, ffn_width=8960, context=32_768, is_drafter=False)
"""The sizes of the catalogue's code model."""


async def contexts(member):
    """Return the context of the swarm's model and of the second, once the gateway has opened both."""
    await eventually(lambda: member.is_serving and member.home.read_state().second_phase == Phase.SERVING, seconds=300)
    async with httpx.AsyncClient(base_url=member.url, timeout=60, trust_env=False) as http, asyncio.timeout(120):
        while True:
            listed = (await http.get("/v1/models")).json().get("data", [])
            opened = [model for model in listed if "architecture" in model]  # A model is also listed while it loads.
            if len(found := [model["max_model_len"] for model in opened if model["id"].endswith(".gguf")]) == 2:
                return found
            await asyncio.sleep(0.5)


async def fill_both(member, name):
    """Fill both contexts, and check that each conversation is still cached after the other's turn."""
    card, (large, small) = member.machine.card, await contexts(member)
    agent, editor = Conversation(member.url, f"agent {name}"), Conversation(member.url, f"editor {name}")
    card.reset_counts()
    first = await agent.turn(large - 600), await editor.turn(small - 600, model="coder.gguf")
    second = await agent.turn(400), await editor.turn(400, model="coder.gguf")
    assert all(later.cached_tokens > earlier.prompt_tokens - 64 for earlier, later in zip(first, second, strict=True))
    assert not card.counts().failed_allocations
    assert card.counts().min_free_bytes > 600 * MIB
    print(f"{name}: contexts of {large} and {small} tokens, {card.counts().min_free_bytes // MIB} MiB free at least")
    return large, small


async def test_both_models_fit_at_their_full_contexts_also_after_a_reload(rig):
    machine = rig.machine(pc(12))
    coder = CODER.write(rig.model("Qwen3-8B").with_name("coder.gguf"))
    cache_hashes(coder, machine)
    flags = f"--also={coder}", "--prefix-cache-disk=0", "--context-length=4096"  # Both targets leave the rest to spare memory.
    async with dsd_up(rig, rig.model("Qwen3-8B"), [machine], *flags) as (member,):
        await contexts(member)
        await Conversation(member.url, "first").turn(10, model="coder.gguf")  # Now the gateway knows its exact context.
        machine.card.set_time_scale(0)
        large, small = await fill_both(member, "at the start")
        assert (large > 20_000, small >= SECOND_CONTEXT_TOKENS) == (True, True)

        pids = member.home.read_state().pids
        command = sys.executable, "-m", "dsd_launcher", "up", "--context-length=8192", f"--data-dir={member.home.directory}"
        assert (await run_to_end(*command, env=os.environ | machine.environment)).returncode == 0
        await asyncio.sleep(3)  # for the gateway to ask the new stage
        later, _ = await fill_both(member, "after a reload")
        assert later > 0.95 * large, "the loaded second model is not counted twice"
        assert member.home.read_state().pids == pids
