"""The README's model at its true size, under `dsd up` on two dry cards: CUDA's host code runs, but no kernel does.

The split is that of `dsd plan`, and each node plans its own layout. A conversation then fills the context.
"""

import asyncio
import json
import os
import re
import sys

import pytest

from dsd_node.forecast.resources import DESKTOP_BYTES, DRIVER_BYTES
from testbed.emulation.cuda.cards import Cards
from testbed.emulation.virtual_gpu import host
from testbed.emulation.virtual_gpu.card import GIB, MIB
from testbed.emulation.virtual_gpu.hollow_hub import hollow_hub
from testbed.emulation.virtual_gpu.machine import GAMING_BANDWIDTHS, Machine, MachineSpec
from testbed.emulation.virtual_gpu.placement import placement_of
from testbed.emulation.virtual_gpu.swarm import Conversation, dsd_up_from
from testbed.processes import run_to_end

CASES = {
    "11.6+11": ("qwen3.8-27b", (11.6, 11), None),
    "11.6+11 at 43,000": ("qwen3.8-27b", (11.6, 11), 43_000),
    "11+11 at 32,768": ("qwen3.8-27b", (11, 11), 32_768),
    "11+11 with IQ4_XS at 65,536": ("unsloth/Qwen3.8-27B-GGUF:UD-IQ4_XS", (11, 11), 65_536),
}
"""The model, the cards as in `dsd plan --machines`, and --context-length."""
DEFAULT_CONTEXT, LAST_TURN_TOKENS = 32_768, 500
EXACT_LAYOUTS = f"""
import runpy
from dsd_core.planning.memory import layout
layout.format_bytes = str
runpy.run_path({host.__file__!r}, run_name="sitecustomize")
"""
"""A `sitecustomize` with which a node describes its layout in bytes."""


def emulated_pc(folder, backend, gib):
    """Return a gaming PC, and its dry card."""
    machine = Machine(folder, MachineSpec((), ram_gib=27), backend)
    card = Cards(folder / "card", backend, mib=int(gib * GIB - DESKTOP_BYTES - DRIVER_BYTES) // MIB, is_dry=True)
    (folder / "sitecustomize.py").write_text(EXACT_LAYOUTS)
    machine.environment |= card.environment | {host.BANDWIDTHS: f"40e9 {GAMING_BANDWIDTHS[12]}"}
    machine.environment["PYTHONPATH"] = f"{folder}:{machine.environment['PYTHONPATH']}"
    return machine, card


async def planned_stages(hub, machine, model, card_gib, flags):
    """Return the card of each stage in `dsd plan`, by its layers."""
    sizes = [f"{gib:g}" for gib in card_gib]
    command = sys.executable, "-m", "dsd_launcher", "plan", f"--model={model}", f"--machines={'+'.join(sizes)}", "--json"
    done = await run_to_end(*command, *flags, env=os.environ | machine.environment | hub.environment)
    assert done.returncode == 0
    plan = json.loads(done.stdout)["swarm"]
    assert plan["draft_head"]
    stages = plan["stages"]
    return {"{}:{}".format(*stage["layers"]): card_gib[sizes.index(stage["machine"].split()[0])] for stage in stages}


@pytest.mark.parametrize("case", CASES)
@pytest.mark.rotating
async def test_every_launch_is_valid_and_the_peak_of_memory_is_within_the_plan(case, backend, tmp_path):
    model, card_gib, context = CASES[case]
    flags = [f"--context-length={context}"] if context else []
    with hollow_hub() as hub:
        stages = await planned_stages(hub, emulated_pc(tmp_path / "planner", backend, 12)[0], model, card_gib, flags)
        machines, cards = [], {}
        for layers, gib in stages.items():
            machine, cards[layers] = emulated_pc(tmp_path / layers.replace(":", "-"), backend, gib)
            machine.environment["DSD_LAYERS"] = layers
            machines.append(machine)
        async with dsd_up_from(hub, model, machines, *flags, "--prefix-cache-disk=0") as pcs:
            placement = await placement_of(pcs)
            print(stages, placement.layouts, placement.context)
            assert placement.tier == "GPU"
            assert placement.context >= (context or DEFAULT_CONTEXT)
            agent, other = Conversation(pcs[0].url), Conversation(pcs[0].url, "other")
            await asyncio.gather(agent.turn(200), other.turn(200))
            await agent.turn(placement.context - 3 * LAST_TURN_TOKENS)
            await agent.turn(LAST_TURN_TOKENS, max_tokens=32)
            assert not any(sign in pc.log for pc in pcs for sign in ("Traceback", "without the draft head"))

    planned = dict(re.findall(r"(\d+:\d+) on cuda \((\d+)\)", " ".join(placement.layouts)))
    found = [(card.take_counts(), int(planned[layers])) for layers, card in cards.items()]
    for counts, nbytes in found:
        print(f"peak {counts.peak_bytes[0] // MIB} MiB, plan {nbytes // MIB}; the pools grew by {counts.pool_bytes // MIB}")
    for counts, nbytes in found:
        assert (counts.errors, counts.graph_launches > counts.captures) == ([], True)
        assert 0.95 * nbytes < counts.peak_bytes[0] <= nbytes
