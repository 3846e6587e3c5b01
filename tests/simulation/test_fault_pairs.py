"""If two faults leave a healthy pipeline, a short request is answered on it soon, and on few lanes."""

from functools import partial

import pytest

from testbed.simulation.world import simulate
from tests.scale import count
from tests.simulation.fault_pairs import ask_under, survivable_pairs

pytestmark = [pytest.mark.faults("simulation"), pytest.mark.rotating]

PAIRS_PER_TEST = 15
"""The pairs of one test share a swarm, which is repaired after each."""


def batches(spans, in_answer, stride=1):
    pairs = list(survivable_pairs(spans))[::stride]
    for start in range(0, len(pairs), PAIRS_PER_TEST):
        name = f"{spans} spans, {'in' if in_answer else 'before'} the answer, from {start}"
        yield pytest.param(spans, in_answer, pairs[start : start + PAIRS_PER_TEST], id=name)


@pytest.mark.parametrize(
    ("spans", "in_answer", "pairs"),
    [*batches(2, False), *batches(3, False), *batches(2, True, count(3, 3, 1)), *batches(3, True, count(9, 9, 1))],
)
def test_a_request_finds_the_healthy_pipeline(spans, in_answer, pairs):
    assert simulate(partial(ask_under, spans=spans, pairs=pairs, in_answer=in_answer)) == {}
