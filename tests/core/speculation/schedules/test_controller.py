"""A cold client on CPU stages in virtual time, with true and false costs. `answer` checks the text of every run."""

import pytest

from dsd_core.speculation.costs import CostCurve
from dsd_core.speculation.schedules.blocking import BlockingPolicy
from dsd_core.speculation.schedules.estimates import Estimates
from dsd_core.speculation.schedules.policy import Plain
from dsd_core.speculation.schedules.streaming import Streaming, WarmState
from dsd_core.speculation.tree import TreeToken
from testbed.emulation.cpu_world import COMPUTE_BOUND, GPU_LIKE, MEMORY_BOUND, REAL_PAIR, STAGES, CpuWorld, Machines, curve
from testbed.emulation.crowd import Crowd
from testbed.emulation.virtual_time import Acceptance, acceptance

BAD_INPUT = {
    "costs far too low": {"stages": (curve(1, 1, 1, 1, 1),) * STAGES},
    "free rows": {"stages": (curve(40, 40, 40, 40, 40),) * STAGES},
    "costs far too high": {"stages": (curve(4e3, 4e4, 1e5, 2e5, 1e6),) * STAGES},
    "no costs": {"stages": (None,) * STAGES},
    "one node without a cost curve": {"stages": (COMPUTE_BOUND, None, COMPUTE_BOUND)},
    "sharing not advertised": {"stages_share_cores": False, "drafter_stage": None},
    "a stage slows down": {"slow_from": 16},
    "a slow drafter": {"draft": 100},
}


def answered(policy, delay, tokens=64, **options):
    true = {name: options.pop(name) for name in ("real", "draft", "shared", "slow_from") if name in options}
    return CpuWorld(policy, acceptance(0.75), delay, Machines(**true), **options).answer(tokens)


@pytest.mark.sampled("core")
@pytest.mark.parametrize("real", [COMPUTE_BOUND, MEMORY_BOUND], ids=["compute bound", "memory bound"])
@pytest.mark.parametrize("delay", [0.5, 10, 50])
def test_a_first_request_on_shared_cores_keeps_up_with_off_and_blocking(delay, real):
    policies = Streaming(), Plain(), BlockingPolicy(3)
    default, off, blocking = (answered(policy, delay, real=real, shared=True) for policy in policies)
    assert 0.95 * default.tpot() <= min(off.tpot(), blocking.tpot())
    assert default.committed_at[0] == blocking.committed_at[0] == off.committed_at[0]


def speedup_on_two_cores(state, delay, draft=19):
    """A short request, with the measured costs of SmolLM2-1.7B Q4_K_M, at which an average text gains only a little."""
    machines = Machines(curve(95, 146, 222, 480, 1200), draft, shared=True)
    policies = Plain(), Streaming(state=state)
    off, default = (CpuWorld(policy, acceptance(0.85), delay, machines).answer(48).tpot() for policy in policies)
    return off / default


def test_a_first_request_starts_a_small_drafter_on_shared_cores():
    assert speedup_on_two_cores(WarmState(), 10) > 1.1


@pytest.mark.parametrize(("delay", "draft_share", "draft"), [(0.5, 0.1, 19), (10, 0.5, 48)], ids=["near", "large drafter"])
def test_the_drafter_stays_idle_if_its_prefill_costs_more_than_it_saves(delay, draft_share, draft):
    assert speedup_on_two_cores(WarmState(Estimates(draft_share=draft_share)), delay, draft) == pytest.approx(1.0)


def test_a_warm_client_tries_its_drafter_again_after_a_hard_text():
    state = WarmState()
    for position in range(300):
        state.estimates.reliability.judge([TreeToken(1, 0, token=1, position=0, confidence=0.65)], int(position % 20 < 13))
    assert speedup_on_two_cores(state, 10) > 1.1


@pytest.mark.sampled("core")
@pytest.mark.parametrize(("delay", "shared"), [(0.5, True), (50, True), (10, False)])
@pytest.mark.parametrize("case", BAD_INPUT)
def test_the_default_recovers_from_false_costs_to_the_speed_of_off(case, delay, shared):
    default, off = (answered(policy, delay, 96, shared=shared, **BAD_INPUT[case]) for policy in (Streaming(), Plain()))
    assert 0.97 * default.tpot(32) <= off.tpot(32), default.session.report()


def test_a_warm_client_does_not_delay_the_first_token():
    state = WarmState()
    for _ in range(2):
        warm = answered(Streaming(state=state), 50, 24, shared=True)
    assert warm.committed_at[0] == answered(Plain(), 50, 2, shared=True).committed_at[0]


@pytest.mark.parametrize(("delay", "starts_early"), [(15, True), (0.5, False)])
def test_drafts_follow_a_short_prefill_if_that_saves_more_than_it_can_cost(delay, starts_early):
    options = {"real": curve(12, 12.5, 13, 15, 25), "draft": 1, "shared": True}
    default, off = (answered(policy, delay, 16, **options) for policy in (Streaming(), Plain()))
    late, round_trip = default.committed_at[0] - off.committed_at[0], off.tpot() / 1000
    assert (0 < late < round_trip) if starts_early else late == 0
    assert (default.committed_at[1] < off.committed_at[1]) is starts_early


@pytest.mark.parametrize("shared", [True, False])
def test_measurements_overrule_what_is_advertised_about_cores(shared):
    world = answered(Streaming(), 10, 96, shared=shared, stages_share_cores=not shared, drafter_stage=None if shared else 0)
    assert (world.session.report()["stage_sharing"] > 0.4) is shared, world.session.report()


def test_a_queue_for_a_host_which_nobody_reports_is_not_taken_for_latency():
    machines, state = Machines(GPU_LIKE, draft=2, shared=True, hop=5), WarmState()
    for _ in range(2):
        CpuWorld(Streaming(state=state), acceptance(0.8), 1, machines, stages_share_cores=False, drafter_stage=None).answer()
    latency = state.estimates.round_trip(1) - state.estimates.target.seconds(1)
    assert latency == pytest.approx(4 * 0.001 + 3 * 0.005, rel=0.1), "four links and three hops"
    assert state.estimates.competition.is_seen


def test_a_cost_curve_is_interpolated_and_extended():
    costs = CostCurve(((1, 1.0), (3, 4.0), (5, 5.0)))
    assert [costs.seconds(rows) for rows in (1, 2, 3, 4, 5, 9)] == [1.0, 2.5, 4.0, 4.5, 5.0, 9.0]


@pytest.mark.parametrize("points", [(), ((2, 1.0),), ((1, 1.0), (1, 2.0)), ((1, 0.0),), ((1, float("nan")),), ((1, 1e9),)])
def test_a_malformed_cost_curve_is_refused(points):
    with pytest.raises(ValueError, match="cost curve"):
        CostCurve(points)


@pytest.mark.parametrize(("delay", "rival", "speedup"), [(10, BlockingPolicy(3), 1.0), (50, Plain(), 1.84)])
def test_the_real_pairs_costs_give_the_published_speedups(delay, rival, speedup):
    machines = Machines(REAL_PAIR, draft=17, shared=True)
    default, other = (CpuWorld(policy, acceptance(0.8), delay, machines).answer(128).tpot() for policy in (Streaming(), rival))
    assert other / default >= speedup


@pytest.mark.sampled("core")
@pytest.mark.parametrize("delay", [0.5, 10, 50])
def test_a_wrong_drafter_costs_a_lone_node_almost_nothing(delay):
    machines, wrong = Machines(curve(5.25, 5.5, 6, 7, 13, stages=1), 2, stages=1), Acceptance([0] * 400, [0.9] * 400, [0.9])
    default, off = (CpuWorld(policy, wrong, delay, machines).answer(256).tpot() for policy in (Streaming(), Plain()))
    assert off == pytest.approx(2 * delay + 5.25, rel=0.01)
    assert off / default >= 0.97


def test_cheap_stages_on_one_machine_are_not_pipelined():
    machines = Machines(curve(1.8, 2.8, 4.8, 9, 34), draft=1.5, shared=True, hop=0.8)
    default, off = (CpuWorld(policy, acceptance(0.7), 0.05, machines).answer() for policy in (Streaming(), Plain()))
    assert not default.session.report()["pipelined"]
    assert default.tpot() < off.tpot()


@pytest.mark.faults("core")
def test_clients_draft_less_while_other_sessions_wait(monkeypatch):
    monkeypatch.setattr("dsd_core.speculation.schedules.competition.SLOW_START_LOAD", 1e9)  # It restrains the control too.
    texts = [acceptance(0.7, seed=1)] * 4
    told, untold = (Crowd(texts, 10, Machines(MEMORY_BOUND), reporting=each).answer(40) for each in (True, False))
    assert sum(each.session.counts.wasted for each in told) < 0.7 * sum(each.session.counts.wasted for each in untold)
    assert sum(each.tpot() for each in told) < sum(each.tpot() for each in untold)
