"""Under `dsd up`, a conversation gets all the context that the machines hold, and beyond that advice that works."""

import asyncio
import os
import re
import sys

import pytest

from dsd_core.errors import DsdError
from testbed.emulation.virtual_gpu.card import MIB
from testbed.emulation.virtual_gpu.counts import Role
from testbed.emulation.virtual_gpu.machine import gaming_pc, pc
from testbed.emulation.virtual_gpu.swarm import Conversation, dsd_up
from testbed.processes import run_to_end
from tests.conftest import eventually


async def drafts_with_model(member) -> bool:
    """Return whether one of a few short chats uses the draft model. The gateway answers while that loads."""
    for number in range(40):
        member.machine.card.reset_counts()
        await Conversation(member.url, f"chat {number}").turn(50, max_tokens=32)
        if member.machine.card.counts().passes_of(Role.DRAFTER):
            return True
        await asyncio.sleep(1)
    return False


async def test_the_drafter_gives_way_to_a_long_prompt_and_returns_when_its_cache_expires(rig):
    machine = rig.machine(pc(12))
    card = machine.card
    machine.environment |= {"DSD_KEEP": "0.25"}
    async with dsd_up(rig, rig.model("Qwen3-8B"), [machine], "--prefix-cache-disk=0") as (member,):
        assert await drafts_with_model(member)
        agent, context = Conversation(member.url), await member.context_length()
        assert context > 38_000
        card.reset_counts()
        card.set_time_scale(0)
        first = await agent.turn(30_000)
        second = await agent.turn(context - 31_000)
        assert second.cached_tokens > first.prompt_tokens - 64
        assert not card.counts().failed_allocations
        assert card.counts().min_free_bytes > 700 * MIB, "only the drafter's driver context comes out of the headroom"

        card.reset_counts()
        await agent.turn(100)
        assert (card.counts().allocations, card.counts().passes_of(Role.DRAFTER)) == ([], [])
        card.set_time_scale(1)
        assert await drafts_with_model(member)
        assert "drafter failed" not in member.log


async def test_the_general_drafter_drafts_for_gpt_oss_and_costs_it_no_context(rig):
    model, machine = rig.model("gpt-oss-20B"), rig.machine(pc(15.4, ram_gib=16))
    async with dsd_up(rig, model, [rig.machine(pc(15.4, ram_gib=16))], "--drafter=recall") as (member,):
        context = await member.context_length()
    assert 32_768 < context < 131_072, "memory limits the context, so a drafter that kept its share would shorten it"
    async with dsd_up(rig, model, [machine], "--prefix-cache-disk=0") as (member,):
        assert await drafts_with_model(member)
        assert await member.context_length() >= context
        machine.card.set_time_scale(0)
        assert (await Conversation(member.url).turn(context - 1000)).prompt_tokens > context - 1000
        assert not machine.card.counts().failed_allocations
        assert "drafter failed" not in member.log


async def test_a_refusal_keeps_the_cache_and_names_a_setting_that_fits_the_prompt(rig):
    machines = [rig.machine(pc(2.5)) for _ in range(2)]
    async with dsd_up(rig, rig.model("Qwen3-30B-A3B", layers=8), machines, layers=["0:4", "4:8"]) as members:
        agent, context = Conversation(members[0].url), await members[0].context_length()
        first = await agent.turn(1000)
        with pytest.raises(DsdError, match=rf"^400: this model's maximum context length is {context} tokens.*$") as refusal:
            await agent.turn(context * 3 // 2)
        assert (await agent.turn(100)).cached_tokens > first.prompt_tokens - 64

        advised = re.search(r"run `dsd (.*)` on each machine", str(refusal.value))[1].split()
        for member in members:
            command = sys.executable, "-m", "dsd_launcher", *advised, f"--data-dir={member.home.directory}"
            done = await run_to_end(*command, env=os.environ | member.machine.environment)
            assert done.returncode == 0, done.stdout
        assert (await agent.turn(context * 3 // 2, max_tokens=1)).prompt_tokens > context * 3 // 2


async def test_dsd_up_names_the_faster_context_and_the_running_node_takes_it(rig):
    machine = rig.machine(gaming_pc(8))
    machine.card.set_time_scale(0)
    async with dsd_up(rig, rig.model("Qwen3-8B", layers=48), [machine], "--drafter=none") as (member,):
        usual = await member.context_length()
        await eventually(lambda: "faster: " in member.log, seconds=60)
        advised = re.search(r"faster: `dsd (up --context-length (\d+))` gives", member.log)
        done = await member.dsd(*advised[1].split())
        assert done.returncode == 0, done.stdout
        context = int(re.search(r"context: ([\d,]+) tokens", done.stdout)[1].replace(",", ""))
        assert int(advised[2]) <= context < 32_768 <= usual
        assert (await Conversation(member.url).turn(100)).completion_tokens
