"""Many short requests with one system prompt, on stages as slow as a CPU: what each costs in sessions, passes and rows."""

import asyncio
import time

import pytest

from dsd_client.swarm.session.lane_source import LaneSource
from testbed.simulation.world import simulated
from tests.conftest import swarm_of
from tests.swarm_client import swarm_client

SYSTEM_PROMPT = [1 + 7 * index % 300 for index in range(70)]
WEIGHT_READ_ROWS = 3
"""The fixed cost of a pass, in rows."""


class SlowStage:
    """Makes each of a node's batches one pass that takes virtual time, and records the rows of its frames."""

    def __init__(self, node, row_seconds):
        self.passes, self._row_seconds = [], row_seconds
        self._compute, node.engine.span.compute = node.engine.span.compute, self._timed
        for rows in (1, 16):  # Without costs, a client would wait for its whole timeout.
            node.engine.costs.add_probe(rows, (WEIGHT_READ_ROWS + rows) * row_seconds)

    def _timed(self, batch):
        self.passes.append(rows := [len(frame.ids) for frame in batch])
        time.sleep((WEIGHT_READ_ROWS + sum(rows)) * self._row_seconds)
        yield [output for outputs in self._compute(batch) for output in outputs]


async def burst(target, questions, *, concurrency, row_seconds):
    """Return the sessions that the first stage has admitted for `questions`, and its passes."""
    async with (
        swarm_of(target, 2, keep_seconds=600.0) as swarm,
        swarm_client(swarm.addresses, str(target), "none") as client,
    ):
        first, _ = (SlowStage(node, row_seconds) for node in swarm.nodes)
        await client.generate([*SYSTEM_PROMPT, 0], max_new_tokens=8)
        first.passes.clear()
        slots = asyncio.Semaphore(concurrency)

        async def ask(question):
            async with slots:
                return await client.generate([*SYSTEM_PROMPT, *question], max_new_tokens=3)

        *_, last = await asyncio.gather(*map(ask, questions))
        target.greedy([*SYSTEM_PROMPT, *questions[-1]], 3).assert_same(last.token_ids)
        return swarm.nodes[0].service.sessions.admitted - 1, first.passes


@pytest.mark.faults("sessions")
@simulated
async def test_a_short_prompt_takes_one_pass_which_the_decoding_sessions_share(target):
    questions = [[1 + number] * 20 for number in range(32)]
    _, passes = await burst(target, questions, concurrency=16, row_seconds=0.005)
    assert [rows for frames in passes for rows in frames if rows > 1] == [20] * len(questions)
    assert len(passes) <= 1.25 * len(questions)


@pytest.mark.faults("sessions")
@pytest.mark.parametrize("rows", [12, 60])
@simulated
async def test_no_lane_is_overdue_while_its_prompt_waits_for_many_short_passes(target, rows, monkeypatch):
    searches, search = [], LaneSource.open
    monkeypatch.setattr(LaneSource, "open", lambda *given, **named: searches.append(1) or search(*given, **named))
    questions = [[1 + number] * rows for number in range(30)]
    sessions, _ = await burst(target, questions, concurrency=30, row_seconds=0.01)
    assert (sessions, len(searches)) == (len(questions), 1 + len(questions))
