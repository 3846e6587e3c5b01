import random

import pytest

from dsd_core.speculation.costs import CostCurve, PipelineCosts
from dsd_core.speculation.frames import ComputeTime, Lateness
from dsd_core.speculation.schedules.estimates import Estimates


def answered(estimates: Estimates, rows: int, *, links: float = 0.050, queue: float = 0.0, stages: int = 4) -> None:
    """Stages of 5 ms a frame and 0.5 ms a row."""
    slowest = 0.005 + 0.0005 * rows
    seconds = links + queue + stages * slowest
    estimates.on_answered(rows, seconds, ComputeTime(stages * slowest, slowest), is_usual=True)


def test_queueing_does_not_distort_the_costs() -> None:
    estimates, chance = Estimates(), random.Random(1)
    for _ in range(200):
        answered(estimates, chance.randint(1, 6), queue=chance.choice([0, 0, 0.03, 0.1]))
        branches = chance.randint(1, 4)
        estimates.on_drafted(branches, 0.002 * (1 + 0.2 * (branches - 1)))
    measured = estimates.measurements()
    assert measured.service(1) == pytest.approx(0.0055, rel=0.02)
    assert measured.pipeline_row_seconds == pytest.approx(0.002, rel=0.02)
    assert measured.round_trip_seconds == pytest.approx(0.072, rel=0.02)
    assert measured.draft_seconds == pytest.approx(0.002, rel=0.02)
    assert estimates.drafter.seconds(3) == pytest.approx(0.0028, rel=0.02)
    assert estimates.round_trip(5) == pytest.approx(0.080, rel=0.02)


def test_the_short_round_trips_of_late_frames_do_not_hide_the_hosts_time() -> None:
    estimates = Estimates()
    estimates.assume(PipelineCosts(network_seconds=0.001))
    for seconds, lateness in [(0.031, Lateness.POSSIBLE)] * 2 + [(0.019, Lateness.USED)] * 100:
        estimates.on_answered(1, seconds, ComputeTime(0.020, 0.010, lateness=lateness), is_usual=True)
    measured = estimates.measurements()
    assert (measured.network_seconds, measured.late_seconds) == pytest.approx((0.011, 0.005))


def test_the_cost_of_a_row_is_learnt_only_from_frames_of_several_sizes() -> None:
    estimates = Estimates()
    for _ in range(500):
        answered(estimates, 1)
    assert estimates.measurements().pipeline_row_seconds == pytest.approx(0.2 * 0.022, rel=0.01)
    for rows in (1, 8) * 50 + (1,) * 500:
        answered(estimates, rows)
    assert estimates.measurements().pipeline_row_seconds == pytest.approx(0.002, rel=0.05)


def test_a_prefill_is_used_only_for_the_initial_estimate() -> None:
    estimates = Estimates()
    assert not estimates.known
    estimates.on_answered(40, 0.5, ComputeTime(0.4, 0.1), is_usual=False)
    assert estimates.known
    assert 0 < estimates.measurements().round_trip_seconds < 0.5
    answered(estimates, 1)
    assert estimates.service(1) == pytest.approx(0.0055, rel=0.05)
    before = estimates.measurements()
    estimates.on_answered(40, 0.5, ComputeTime(0.4, 0.1), is_usual=False)
    assert estimates.measurements() == before


def advertised(**sharing: bool) -> Estimates:
    estimates = Estimates()
    estimates.assume(PipelineCosts((CostCurve(((1, 0.0055), (8, 0.009))),) * 4, 0.05, **sharing))
    return estimates


def test_advertised_costs_are_used_before_any_frame_and_frames_widen_on_evidence() -> None:
    estimates = advertised()
    assert estimates.known
    assert estimates.round_trip(8) == pytest.approx(0.086)
    assert len(estimates.measurements().curve) == 8
    answered(estimates, 8)
    assert len(estimates.measurements().curve) == 16


def test_one_slow_frame_is_a_straggler_and_two_are_a_slowdown() -> None:
    estimates = advertised()
    for stages in (*[4] * 50, 20):
        answered(estimates, 1, stages=stages)
    assert estimates.target.seconds(1) == pytest.approx(0.022)
    answered(estimates, 1, stages=20)
    assert estimates.target.seconds(4) == pytest.approx(5 * 0.028, rel=0.05)


@pytest.mark.parametrize("rows", [1, 30])
def test_noise_does_not_make_rows_free(rows: int) -> None:
    """A larger frame can be faster by chance, and a plan based on that would flood the stages."""
    estimates = Estimates()
    for size, seconds in ((rows, 0.010), (rows + 5, 0.009)) * 20:
        estimates.on_answered(size, 0.1, ComputeTime(seconds, seconds), is_usual=True)
    assert estimates.measurements().pipeline_row_seconds > 0


def test_catching_up_does_not_make_the_drafter_look_slow() -> None:
    estimates = advertised(drafter_stage=0)
    estimates.on_drafted(1, 0.001)
    for seconds in (0.02, 0.02, 0.001) * 20:
        estimates.on_drafted(1, seconds, is_upper_bound=True)
    assert estimates.draft_seconds == pytest.approx(0.001, rel=0.15)


def test_a_slowdown_of_a_fast_drafter_is_noticed_at_once():
    estimates = Estimates()
    for _ in range(96):
        estimates.on_drafted(1, 0.004)
    assert estimates.draft_seconds == pytest.approx(0.004, rel=0.01)
    for _ in range(3):
        estimates.on_drafted(1, 0.04)
    assert estimates.draft_seconds == pytest.approx(0.04, rel=0.1)


def test_a_slow_first_draft_step_is_forgotten_at_once():
    estimates = Estimates()
    for seconds in (0.02, 0.004):
        estimates.on_drafted(1, seconds)
    assert estimates.draft_seconds == pytest.approx(0.004, rel=0.05)


def test_a_queue_behind_the_sessions_own_frames_is_no_latency():
    estimates = advertised()
    for frames, round_trip in ((2.0, 0.072), (0.0, 0.122)):
        for _ in range(64):
            estimates.on_answered(1, 0.122, ComputeTime(0.022, 0.0055), is_usual=True, frames=frames)
        assert estimates.round_trip(1) == pytest.approx(round_trip, rel=0.02)
