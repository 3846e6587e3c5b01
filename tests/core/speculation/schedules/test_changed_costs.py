"""A warm client follows a pipeline whose advertised costs have changed, in virtual time."""

import math
from dataclasses import replace

import pytest

from dsd_core.speculation.costs import CostCurve, PipelineCosts
from dsd_core.speculation.frames import ComputeTime
from dsd_core.speculation.schedules.estimates import Estimates
from dsd_core.speculation.schedules.streaming import Streaming, WarmState
from testbed.emulation.cpu_world import COMPUTE_BOUND, GPU_LIKE, CpuWorld, Machines
from testbed.emulation.head_world import Head, HeadWorld
from testbed.emulation.virtual_time import Cell, acceptance

FAST, SLOW = CostCurve(((1, 0.010), (16, 0.016))), CostCurve(((1, 0.030), (16, 0.048)))
USUAL = PipelineCosts((FAST, SLOW), network_seconds=0.002)
CLEAR_CHANGES = {
    "a faster stage": {"stages": (FAST, FAST)},
    "swapped speeds": {"stages": (SLOW, FAST)},
    "one size recalibrated": {"stages": (CostCurve(((1, 0.010), (3, 0.011), (4, 0.035), (6, 0.012), (16, 0.016))), SLOW)},
    "a stage without a curve": {"stages": (FAST, None)},
    "a longer way": {"network_seconds": 0.05},
    "a slow link": {"link_row_seconds": (0.004,)},
    "a GPU": {"on_gpus": True},
    "a head": {"has_head": True},
    "a drafter beside a stage": {"drafter_stage": 0},
}


def measured_under(costs):
    estimates = Estimates()
    estimates.adopt(costs, is_other_pipeline=False)
    estimates.on_answered(1, 0.05, ComputeTime(0.045, 0.033), is_usual=True)
    return estimates


@pytest.mark.parametrize("change", CLEAR_CHANGES)
def test_costs_that_have_clearly_changed_replace_the_measured_ones(change):
    changed = replace(USUAL, **CLEAR_CHANGES[change])
    for old, new in ((USUAL, changed), (changed, USUAL)):
        (estimates := measured_under(old)).adopt(new, is_other_pipeline=False)
        assert (estimates.costs, estimates.target.passes.total()) == (new, 0)


@pytest.mark.parametrize("is_other_pipeline", [False, True])
def test_measurements_outlast_the_noise_of_advertised_costs_but_no_failover(is_other_pipeline):
    noisy = PipelineCosts((CostCurve(((1, 0.013), (16, 0.02))), SLOW), network_seconds=0.006, link_row_seconds=(0.0001,))
    (estimates := measured_under(USUAL)).adopt(noisy, is_other_pipeline=is_other_pipeline)
    assert estimates.target.passes.total() == (not is_other_pipeline)
    assert not estimates.are_trials_outdated


def test_stages_that_have_become_gpus_are_as_fast_as_for_a_new_client():
    def tpot(state, real):
        return CpuWorld(Streaming(state=state), acceptance(0.8), 1, Machines(real, draft=2)).answer().tpot()

    tpot(warm := WarmState(), COMPUTE_BOUND)
    assert tpot(warm, GPU_LIKE) == pytest.approx(tpot(WarmState(), GPU_LIKE), rel=0.05)


def test_a_fallback_that_was_earned_on_other_costs_ends():
    state = WarmState()
    CpuWorld(Streaming(state=state), acceptance(0.8), 25, Machines(COMPUTE_BOUND)).answer(8)
    for second in range(2000):
        state.guard.credit(2, is_right=False)
        state.guard.charge(1000.0 * second, 1.0)
        if second % 200 == 0:
            state.guard.begin_request()
    for real, is_pipelined in ((COMPUTE_BOUND, False), (GPU_LIKE, True)):
        world = CpuWorld(Streaming(state=state), acceptance(0.8), 25, Machines(real)).answer(8)
        assert world.session.report()["pipelined"] == is_pipelined


def test_a_head_that_has_failed_on_other_costs_is_tried_at_once():
    state, cell = WarmState(), Cell(4, 50, 2, 5, 0.25)
    for _ in range(3):
        HeadWorld(cell, Head(wrong_until=math.inf), None, state=state).run(40)
    assert not state.head.best
    HeadWorld(cell, Head(), None, state=state, chains=True).run(8)
    assert state.head.best
