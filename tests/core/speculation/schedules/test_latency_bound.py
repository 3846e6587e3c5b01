"""Trees on a pipeline whose links take much longer than its passes, in virtual time."""

from dataclasses import replace

import pytest

from dsd_core.speculation.schedules import pipelined_trees, plan
from dsd_core.speculation.schedules.plan import Measurements
from testbed.emulation import ocean

FAR = Measurements(acceptance=0.7, draft_seconds=0.005, network_seconds=0.14, curve=(0.03, 0.031, 0.033, 0.034))
OTHERS = {
    "between homes": {"network_seconds": 0.05},
    "beside another session": {"other_sessions": 1.0},
    "on shared cores": {"stage_sharing": 0.5},
    "with chains": {"rollback_rows": 0},
    "without a drafter": {"draft_seconds": 0.0},
    "with dear rows": {"curve": (0.03, 0.05, 0.07, 0.09)},
    "with half of the layers beside the drafter": {"device_share": 0.5},
    "with guessed costs": {"is_guessed": True},
}


@pytest.mark.parametrize("change", OTHERS.values(), ids=OTHERS)
def test_only_a_lone_drafters_trees_on_long_links_are_latency_bound(change):
    assert FAR.is_latency_bound
    assert not replace(FAR, **change).is_latency_bound


def test_a_session_that_has_left_is_forgotten():
    assert replace(FAR, other_sessions=0.01).is_latency_bound


def test_frames_have_room_for_siblings_however_short_a_run_of_right_drafts_is():
    far = replace(FAR, acceptance=0.3, curve=tuple(0.03 + 0.003 * extra_rows for extra_rows in range(32)))
    assert plan.plan(replace(far, network_seconds=0.05)).frame_rows < plan.plan(far).frame_rows == plan.LATENCY_BOUND_ROWS


def replayed(kind):
    traces = ocean.LARGER_DRAFTER.traces()[ocean.KINDS.index(kind) :: len(ocean.KINDS)]
    return ocean.replay(traces, ocean.split(ocean.LARGER_DRAFTER))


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
