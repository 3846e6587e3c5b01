"""A stage that answers calls but computes nothing costs a request no more than one that is gone."""

import asyncio
import math
import time
from contextlib import AsyncExitStack, suppress

import pytest

from dsd_core.errors import DsdError
from dsd_core.planning.absence import MAX_ABSENCE_SECONDS
from dsd_core.system.tasks import in_background
from dsd_node.limits.admission import QUIET_SECONDS
from dsd_node.sizing import Sizing
from testbed.simulation.machine import Computer
from testbed.simulation.model import MIB
from testbed.simulation.world import simulated
from tests.client.swarm.session.test_absence import COMPUTER, LONG, MODEL, PREFILL_SECONDS, SHORT, club_of
from tests.swarm_client import swarm_client

pytestmark = pytest.mark.faults("simulation")

TIGHT = Computer(600 * MIB, layer_seconds=0.05, row_share=0.25)
"""This computer's KV cache holds LONG only once."""
NOTICE_SECONDS = 30.0
"""The time to see that a stage does not open a session, or that its queue stands still."""


@simulated
async def test_stages_that_give_no_peer_list_do_not_count_as_missed(new_swarm, target):
    await new_swarm.start(target, range(target.source.shape.num_layers))
    async with swarm_client(new_swarm.addresses, str(target), "none", audit=None) as client:
        await client.generate(SHORT, max_new_tokens=2)
        assert client._swarm.roster.discovery.is_unanswered
        assert client._swarm.stages.health.missed_at(new_swarm.nodes[0].peer) == -math.inf


@pytest.mark.parametrize("computer", [TIGHT, COMPUTER], ids=["full", "free"])
@simulated
async def test_a_hung_stage_that_misses_a_probe_does_not_end_the_prefill_on_the_spare(world, computer):
    async with club_of(world, has_spare=True, usual=computer) as club:

        async def hang_and_blip():
            await club.hang(club.b)
            await world.until(lambda: club.spare.computed_rows > len(LONG) / 4)
            await club.cut(club.b, 3)

        seconds, _ = await club.disturbed(hang_and_blip())
    assert seconds - club.usual_seconds < 1.8 * PREFILL_SECONDS


@pytest.mark.parametrize("computer", [TIGHT, COMPUTER], ids=["full", "free"])
@simulated
async def test_a_stage_that_returns_but_hangs_is_tried_only_once(world, computer):
    async with club_of(world, has_spare=True, usual=computer) as club:

        async def hang_and_flap():
            await club.hang(club.b)
            await club.cut(club.b, 55)
            await club.flap(club.b, down=2, up=25)

        seconds, _ = await club.disturbed(hang_and_flap())
    assert seconds - club.usual_seconds < 55 + NOTICE_SECONDS + 1.2 * PREFILL_SECONDS


@simulated
async def test_a_turn_leaves_the_queue_of_a_stage_that_hangs_in_another_answer(world):
    async with club_of(world, has_spare=True, usual=TIGHT) as club, world.client(audit=None) as other:
        rows = club.b.computed_rows
        async with in_background(other.generate(LONG[::-1], max_new_tokens=60)):
            await world.until(lambda: club.b.computed_rows > rows + len(LONG))
            await club.hang(club.b)
            await asyncio.sleep(5)
        seconds = await club.turn()
    assert club.positions
    assert seconds - club.usual_seconds < NOTICE_SECONDS + 1.8 * PREFILL_SECONDS


@simulated
async def test_without_a_spare_a_queued_turn_outlasts_a_hang_in_another_answer(world):
    async with club_of(world, usual=TIGHT) as club, world.client(audit=None) as other:

        async def hang_for_a_while():
            await world.until(lambda: club.positions)
            club.b.hang()
            await asyncio.sleep(150)
            club.b.recover()

        rows = club.b.computed_rows
        async with in_background(other.generate(LONG[::-1], max_new_tokens=60)), in_background(hang_for_a_while()):
            await world.until(lambda: club.b.computed_rows > rows + len(LONG) / 2)
            assert await club.turn(4) > 150


@pytest.mark.parametrize("is_preempted", [False, True], ids=["in its session", "in the queue"])
@simulated
async def test_without_a_spare_an_answer_waits_ten_minutes_for_a_hung_stage(world, is_preempted):
    prompt = LONG if is_preempted else SHORT
    async with club_of(world, usual=TIGHT, prompt=prompt) as club, world.client(audit=None, timeout=10) as other:

        async def hang():
            await club.hang(club.b)
            if is_preempted:
                with suppress(DsdError):
                    await other.generate(LONG[::-1], max_new_tokens=2)

        began = time.monotonic()
        with pytest.raises(DsdError):
            await club.disturbed(hang())
        assert time.monotonic() - began == pytest.approx(MAX_ABSENCE_SECONDS, abs=NOTICE_SECONDS)


@simulated
async def test_a_long_queue_behind_an_idle_conversation_is_not_taken_for_hung(world, monkeypatch):
    positions = []
    monkeypatch.setattr("dsd_node.stage.kv_waits.FAR_POSITION", 1)
    for name, layers in {"a": "0:2", "b": "2:4"}.items():
        world.add(name, TIGHT).start(MODEL, layers=layers, sizing=Sizing(context_length=3000, sessions=1))
    await world.until_served()
    async with world.client(audit=None) as client, AsyncExitStack() as stack:
        await asyncio.sleep(0.2)  # The node looks for idle sessions once a second.
        await stack.enter_async_context(client.conversation(positions=len(LONG) + 40, beginning=LONG, speculation="off"))
        for index in range(6):  # Some ask in the moment between the conversation's falling idle and its preemption.
            await asyncio.sleep(0.1)
            request = client.generate([index, *LONG], max_new_tokens=2, on_queue=positions.append)
            await stack.enter_async_context(in_background(request))
        await asyncio.sleep(2 * QUIET_SECONDS)
        assert not any(strike.is_blocked for strike in client._swarm.stages.health._strikes)
    assert 6 in positions
