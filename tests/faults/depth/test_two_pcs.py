"""A start on two PCs, at full size: a small model, a second PC, a switch to a large mixture of experts, and a chat."""

import asyncio
import json
import os
import sys
from itertools import pairwise

import pytest

from dsd_core.address import Address
from dsd_core.planning.memory.objective import AGENT_CONTEXT
from testbed.emulation.virtual_gpu.hollow_catalogue import SMALL_REPOSITORY
from testbed.emulation.virtual_gpu.hollow_hub import hollow_hub
from testbed.emulation.virtual_gpu.machine import gaming_pc
from testbed.emulation.virtual_gpu.placement import placement_of
from testbed.emulation.virtual_gpu.swarm import Conversation, dsd_up_from
from testbed.processes import run_to_end
from tests.tiers import NOT_APPLICABLE

MAX_SECONDS = 600
PROMPT_TOKENS = 300
MAX_DOWNLOAD_BYTES = 23.9e9
"""The model's 22.13 GB, its MTP layer and second embedding of 1.45 GB, and the small model on both PCs."""
GENERATE = f"""
import asyncio, json, sys
from dsd_client.swarm.client import SwarmClient
from dsd_client.swarm.config import ClientConfig

async def main():
    async with SwarmClient(ClientConfig(sys.argv[1:], "qwen3.6-35b", "recall", memory_of_answers=False)) as client:
        prompt = list(range(20_000, 20_000 + {PROMPT_TOKENS}))
        stats = (await client.generate(prompt, max_new_tokens=100, temperature=0, speculation="blocking", lookahead=2)).stats
    print(json.dumps(dict(drafts=stats.drafts, drafted=stats.drafted, frames=stats.frames, rejections=stats.rejections)))

asyncio.run(main())
"""


async def generate_with_fixed_drafts(member):
    """Return the statistics of an answer with two drafts per frame. The gateway would draft as the host's timings suggest."""
    joins = member.home.client_join(member.home.require_setup(), Address.parse(member.address))
    done = await run_to_end(sys.executable, "-c", GENERATE, *joins, env=os.environ | member.machine.environment)
    assert done.returncode == 0
    return json.loads(done.stdout)


def rollbacks(passes):
    """Count the passes that go on from an accepted draft amid the pass before. A replay would start before that draft."""
    return sum(earlier.position + 1 < later.position < earlier.position + earlier.rows for earlier, later in pairwise(passes))


async def test_two_gaming_pcs_serve_a_large_mixture_with_its_head_and_an_agents_context(rig, default_library):
    if default_library is None:
        pytest.skip(NOT_APPLICABLE + "only llama.cpp 1.0 rolls a hybrid back")
    machines = [rig.machine(gaming_pc(gib)) for gib in (16, 12)]
    with hollow_hub() as hub:
        async with asyncio.timeout(MAX_SECONDS), dsd_up_from(hub, SMALL_REPOSITORY, machines) as pcs:
            first, second = pcs
            assert (await Conversation(second.url).turn(10)).completion_tokens

            switch = await first.dsd("use", "qwen3.6-35b")
            assert switch.returncode == 0, switch.stdout
            placement = await placement_of(pcs)
            print(switch.stdout, placement.layouts, placement.context)
            assert len(placement.layouts) == 2
            assert placement.context >= AGENT_CONTEXT

            for machine in machines:
                machine.card.reset_counts()
            stats = await generate_with_fixed_drafts(first)
            rolled_back = [rollbacks(machine.card.counts().passes) for machine in machines]
            rows = [machine.card.counts().rows for machine in machines]
            print(f"{stats}; {rolled_back} rollbacks, {rows} rows")
            assert stats["drafts"]["head"]["tokens_per_frame"] > 0.5
            assert all(rolled_back)
            assert max(rows) <= PROMPT_TOKENS + stats["drafted"] + stats["frames"], "no row is replayed"

            turn = await Conversation(second.url).turn(PROMPT_TOKENS)
            assert (turn.completion_tokens, len(turn.stats["route"])) == (16, 2)
            assert not any(machine.card.counts().failed_allocations for machine in machines)
            assert sum(pc.downloads.total() for pc in pcs) < MAX_DOWNLOAD_BYTES
            assert not any(sign in pc.log for pc in pcs for sign in ("Traceback", "moving from layers", "back wrongly"))
