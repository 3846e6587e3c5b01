"""The controller treats a slow link between stages as a stage, in virtual time."""

from collections import defaultdict, deque
from dataclasses import replace
from functools import partial

import pytest

from dsd_core.speculation.costs import CostCurve, PipelineCosts
from dsd_core.speculation.frames import ComputeTime
from dsd_core.speculation.schedules.streaming import Streaming
from testbed.emulation.virtual_time import Cell, World, acceptance

HOMES = Cell(stages=3, delay=25, draft=5, launch=18, node=0.8)
"""A dense 70B in three homes."""
TWENTY_MBITS, TWO_MBITS = 0.0023, 0.023
"""The seconds per row of 5.4 kB."""
QUEUE_SECONDS = 0.05
"""How long before its turn on the link a frame leaves the sender, after which its rows can no longer be dropped."""


class LinkedWorld(World):
    """A pipeline whose links between stages send one row at a time. They take `later` seconds per row from token 50 on."""

    def __init__(self, row_seconds, later=None, *, is_advertised=True, is_reported=True):
        curve = CostCurve(tuple((rows, (HOMES.launch + HOMES.node * rows) / 1e3) for rows in (1, 64)))
        links = (row_seconds,) * 2 if is_advertised and row_seconds else ()
        costs = PipelineCosts((curve,) * 3, network_seconds=4 * HOMES.delay / 1e3, link_row_seconds=links)
        super().__init__(Streaming(4), HOMES, acceptance(0.8), costs=costs)
        self._row_seconds = row_seconds, row_seconds if later is None else later
        self._is_reported = is_reported
        self._free_at, self._waiting = defaultdict(float), defaultdict(deque)
        self.rows_sent = 0

    def _leave(self, lane, number, frame, time):
        if number + 1 == HOMES.stages:
            return super()._leave(lane, number, frame, time)
        self._waiting[number].append((frame, time))
        self._send(lane, number)

    def _send(self, lane, number):
        while self._waiting[number] and self._free_at[number] - QUEUE_SECONDS <= self.now:
            frame, time = self._waiting[number].popleft()
            tree = self._lanes[lane][number].tree
            if not (frame := replace(frame, nodes=tuple(row for row in frame.nodes if tree.is_alive(row.id)))).nodes:
                continue
            frame = replace(frame, keep=tree.keep_of(frame))
            seconds = len(frame.nodes) * self._row_seconds[len(self.committed) >= 50]
            self.rows_sent += len(frame.nodes)
            self._free_at[number] = max(self._free_at[number], self.now) + seconds
            time = time.plus_transfer(seconds) if self._is_reported else time
            self._at(self._free_at[number], partial(self._transmit, lane, number + 1, frame, time))
            self._at(max(self.now, self._free_at[number] - QUEUE_SECONDS), partial(self._send, lane, number))


def tpot(world):
    return world.run(300).milliseconds


@pytest.mark.faults("core")
def test_home_uplinks_cost_little_speed_and_get_fewer_drafts():
    free, home = LinkedWorld(0.0), LinkedWorld(TWENTY_MBITS)
    assert tpot(home) < 1.25 * tpot(free)
    assert home.rows_sent < 0.7 * free.rows_sent


@pytest.mark.faults("core")
def test_a_slow_link_that_nobody_advertised_is_learnt_from_its_sender():
    unaware = tpot(LinkedWorld(TWO_MBITS, is_advertised=False, is_reported=False))
    assert tpot(LinkedWorld(TWO_MBITS, is_advertised=False)) < 0.75 * unaware


@pytest.mark.faults("core")
def test_a_link_that_slows_down_in_mid_answer_is_not_mistaken_for_latency():
    assert tpot(LinkedWorld(TWENTY_MBITS, TWO_MBITS)) < 0.9 * tpot(LinkedWorld(TWENTY_MBITS, TWO_MBITS, is_reported=False))


@pytest.mark.faults("core")
def test_drafts_return_when_a_link_recovers():
    world = LinkedWorld(TWO_MBITS, TWENTY_MBITS)
    world.run(300)
    assert (world.committed_at[-1] - world.committed_at[-201]) / 200 * 1e3 < 1.15 * tpot(LinkedWorld(TWENTY_MBITS))


def test_a_reported_transfer_counts_only_as_far_as_the_round_trip_allows():
    time = ComputeTime(0.05, 0.02).plus_transfer(3000.0).plus_transfer(1000.0)
    counted = PipelineCosts(network_seconds=0.1).with_transfer(time, rows=4, round_trip=0.19)
    assert (counted.total, counted.slowest) == pytest.approx((0.09, 0.03))
