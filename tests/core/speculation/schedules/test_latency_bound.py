"""Trees on a pipeline whose links take much longer than its passes, in virtual time."""

from dataclasses import replace

import pytest

from dsd_core.speculation.schedules import pipelined_trees, plan
from dsd_core.speculation.schedules.plan import Measurements
from testbed.emulation import ocean

FAR = Measurements(acceptance=0.7, draft_seconds=0.005, network_seconds=0.14, curve=(0.03, 0.031, 0.033, 0.034))


@pytest.mark.parametrize(
    "change",
    [{"network_seconds": 0.05}, {"other_sessions": 1.0}, {"stage_sharing": 0.5}, {"rollback_rows": 0}, {"draft_seconds": 0.0}],
    ids=["between homes", "beside another session", "on shared cores", "with chains", "without a drafter"],
)
def test_only_a_lone_drafters_trees_on_long_links_are_latency_bound(change):
    assert FAR.is_latency_bound
    assert not replace(FAR, **change).is_latency_bound


def replayed(kind):
    traces = ocean.LARGER_DRAFTER.traces()[ocean.KINDS.index(kind) :: len(ocean.KINDS)]
    return ocean.replay(traces[:2], ocean.split(ocean.LARGER_DRAFTER))


@pytest.mark.faults("core")
def test_prose_crosses_an_ocean_faster_with_less_likely_drafts(monkeypatch):
    speed = ocean.tokens_per_second(replayed("prose"))
    monkeypatch.setattr(plan, "LATENCY_BOUND_PASSES", float("inf"))
    assert speed > 1.03 * ocean.tokens_per_second(replayed("prose"))


@pytest.mark.faults("core")
def test_guesses_speed_up_an_answer_that_the_draft_cache_knows(monkeypatch):
    trace = ocean.LARGER_DRAFTER.traces()[4]

    def speed_of_second_answer():
        _, again = ocean.replay([trace, trace], ocean.split(ocean.LARGER_DRAFTER))
        return ocean.tokens_per_second([again])

    speed = speed_of_second_answer()
    monkeypatch.setattr(pipelined_trees, "MIN_GUESS_PROBABILITY", float("inf"))
    assert speed > 1.1 * speed_of_second_answer()
