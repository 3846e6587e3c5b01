"""Scoring a prompt meets a fault as a completion does."""

import asyncio
import time

import pytest

from dsd_core.errors import NoPeers
from dsd_core.system.tasks import in_background
from dsd_node.stage.scheduler import STALL_SECONDS
from testbed.simulation.world import simulated
from tests.client.swarm.session.test_strikes_and_waits import LONG, after, ask, start
from tests.simulation.fault_pairs import PROMPT, count_lanes

pytestmark = pytest.mark.faults("simulation")

TEXT = LONG[:400]


async def score(client, prompt, **options):
    """Return the scores and their seconds."""
    began = time.monotonic()
    return await client.score(prompt, **options), time.monotonic() - began


@simulated
async def test_scoring_passes_two_hangs_as_soon_as_a_completion_does(world):
    a, _, _, b2 = await start(world, "a", "a2", "b", "b2")
    async with world.client(audit=None, keep=False) as client:
        expected, _ = await score(client, PROMPT)
        a.hang(), b2.hang()
        scores, seconds = await score(client, PROMPT, caller="scorer")
        assert scores.tokens == expected.tokens
        assert seconds < 2 * (STALL_SECONDS + 5)


@simulated
async def test_scoring_goes_on_beside_a_stage_that_hangs_halfway(world):
    _, b, b2 = await start(world, "a", "b", "b2")
    async with world.client(audit=None, keep=False) as client:
        expected, usual = await score(client, TEXT)
        async with in_background(after(usual / 2, b.hang)):
            scores, seconds = await score(client, TEXT)
    assert (scores.tokens, scores.reroutes, b2.computed_rows) == (expected.tokens, 1, len(TEXT) - 1)
    assert seconds < 1.5 * usual + STALL_SECONDS + 10


@simulated
async def test_scoring_stays_with_a_stage_that_is_far_slower_than_predicted(world):
    _, b, _ = await start(world, "a", "b", "b2")
    async with world.client(audit=None, keep=False) as client:
        await ask(world, client)
        b.slowdown = 10.0
        lanes = count_lanes(world)
        await client.score(TEXT[:200])
    assert lanes == {"a-b": 1}


@simulated
async def test_without_a_replica_scoring_keeps_its_lane_through_a_hang_and_says_why_it_waits(world):
    a, b = await start(world, "a", "b")
    async with world.client(audit=None, keep=False) as client:
        await ask(world, client)
        rows, reasons = a.computed_rows, []
        async with in_background(after(3, b.hang)), in_background(after(100, b.recover)):
            scores, _ = await score(client, TEXT, on_wait=reasons.append)
    assert (scores.reroutes, a.computed_rows - rows) == (0, len(TEXT) - 1)
    assert ("b (layers 2:4) answers calls but does not compute" in reasons[-2], reasons[-1]) == (True, None)


@simulated
async def test_scoring_gives_up_on_a_hang_at_an_explicit_timeout_and_names_the_machine(world):
    _, b = await start(world, "a", "b")
    async with world.client(audit=None, timeout=20) as client:
        await ask(world, client)
        b.hang()
        with pytest.raises(NoPeers, match=r"b \(layers 2:4\) answers calls but"):
            await asyncio.wait_for(client.score(TEXT), 20 + STALL_SECONDS + 10)
