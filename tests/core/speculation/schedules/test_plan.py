"""How the plan follows costs and acceptance."""

from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from dsd_core.speculation.schedules.cost_model import MAX_ROWS
from dsd_core.speculation.schedules.plan import MAX_TURN_ROWS, Measurements, best_blocking, best_turn, plan


def pipeline(p=0.7, draft=0.002, launch=0.005, row=0.00025, stages=4, network=0.05):
    return Measurements(p, draft, network, tuple(stages * (launch + row * rows) for rows in range(1, MAX_ROWS + 1)), 1 / stages)


seconds = st.floats(1e-5, 1.0)
pipelines = st.builds(pipeline, st.floats(0, 0.99), seconds, seconds, seconds, st.integers(1, 16), seconds)


def test_cheaper_rows_make_larger_frames_with_less_likely_drafts():
    dear, usual, cheap = (plan(pipeline(row=row)) for row in (0.0025, 0.00025, 0.00005))
    assert dear.frame_rows < usual.frame_rows < cheap.frame_rows
    assert dear.threshold > usual.threshold > cheap.threshold


@given(pipelines, st.floats(0, 1), st.floats(0, 32))
def test_any_costs_give_a_usable_plan(measured, sharing, others):
    measured = replace(measured, stage_sharing=sharing, device_share=sharing, other_sessions=others)
    planned, blocking, (turn_seconds, turn_rows) = plan(measured), best_blocking(measured), best_turn(measured)
    assert turn_seconds > 0
    assert 1 <= turn_rows <= MAX_TURN_ROWS
    assert 0 < min(planned.threshold, planned.first_threshold) <= max(planned.threshold, planned.first_threshold) < 1
    assert 1 <= planned.frame_rows <= MAX_ROWS
    assert 0 < blocking.min_probability <= 1
    assert blocking.token_seconds <= measured.round_trip_seconds


def test_a_better_drafter_raises_the_threshold_and_the_blocking_length():
    rates = (0.1, 0.5, 0.8, 0.95)
    thresholds, lengths = [plan(pipeline(p)).threshold for p in rates], [best_blocking(pipeline(p)).lookahead for p in rates]
    assert thresholds == sorted(thresholds)
    assert lengths == sorted(set(lengths))


@pytest.mark.parametrize(("beliefs", "rows"), [([], 1), ([0.3] * 8, 1), ([0.97] * 8, 4), ([0.97] * 2, 4)])
def test_a_frame_has_several_rows_only_at_a_step_of_the_curve_and_for_a_likely_run(beliefs, rows):
    curve = 0.142, 0.232, 0.302, 0.220, 0.320, 0.400, 0.480, 0.457
    measured = Measurements(0.7, 0.022, 0.004, curve, bottleneck_share=0.58, device_share=0.42, first_share=0.42)
    assert best_turn(measured, beliefs)[1] == rows
