"""The choice of a schedule, and its prediction against sessions in virtual time."""

from dataclasses import replace

import pytest

from dsd_core.speculation.costs import PipelineCosts
from dsd_core.speculation.schedules.blocking import BlockingPolicy
from dsd_core.speculation.schedules.head_plan import HeadCosts, plan_head
from dsd_core.speculation.schedules.plan import Measurements, make_plans
from dsd_core.speculation.schedules.policy import Plain
from dsd_core.speculation.schedules.schedule import Schedule, ScheduleReason, Situation, _in_rounds, _pipelined, choose_schedule
from dsd_core.speculation.schedules.streaming import Streaming
from testbed.emulation.cpu_world import MEMORY_BOUND, REAL_PAIR, CpuWorld, Machines
from testbed.emulation.gpu_profiles import PROFILES
from testbed.emulation.gpu_world import Gpus, GpuWorld
from testbed.emulation.virtual_time import Acceptance, acceptance

CHEAP_ROWS, DEAR_ROWS = (tuple(0.03 * (1 + share * row) for row in range(16)) for share in (0.03, 0.8))
LAN = Measurements(0.75, 0.004, 0.003, CHEAP_ROWS, bottleneck_share=0.5, device_share=0.5, first_share=0.5)
HOMES = replace(LAN, network_seconds=0.1)
SLOW_HOST = replace(LAN, frame_host_seconds=0.01)
CPUS = replace(LAN, curve=DEAR_ROWS)
ON_GPUS, ON_CPUS = PipelineCosts(drafter_stage=0, on_gpus=True), PipelineCosts(drafter_stage=0)


def choose(measured, costs=ON_GPUS, groups=0, **situation):
    plans = make_plans(measured, replace(measured, groups=groups), drafts_on_gpu=costs.drafts_on_gpu)
    return choose_schedule(plans, Situation(costs, **situation))


@pytest.mark.parametrize(
    ("measured", "options", "schedule", "reason"),
    [
        (LAN, {}, Schedule.IDLE_DRAFTING, ScheduleReason.FASTEST),
        (HOMES, {}, Schedule.TREES, ScheduleReason.FASTEST),
        (CPUS, {"costs": ON_CPUS}, Schedule.TURNS, ScheduleReason.FASTEST),
        (replace(CPUS, acceptance=0.05, draft_seconds=0.008), {"costs": ON_CPUS}, Schedule.TURNS, ScheduleReason.CONFIDENCE),
        (replace(LAN, draft_seconds=0.2), {}, Schedule.PLAIN, ScheduleReason.FASTEST),
        (replace(HOMES, draft_seconds=0.0, device_share=0.0), {"has_drafter": False}, Schedule.TREES, ScheduleReason.LOOKUPS),
        (HOMES, {"is_guard_engaged": True}, Schedule.IDLE_DRAFTING, ScheduleReason.GUARD),
        (HOMES, {"groups": 6}, Schedule.ROUNDS, ScheduleReason.CROWD),
        (HOMES, {"is_prompt": True}, Schedule.IDLE_DRAFTING, ScheduleReason.PREFILL),
        (HOMES, {"is_prompt": True, "has_device_prefilled": True}, Schedule.TREES, ScheduleReason.FASTEST),
        (CPUS, {"costs": ON_CPUS, "is_prompt": True}, Schedule.PLAIN, ScheduleReason.PREFILL),
        (CPUS, {"costs": ON_CPUS, "serving_lanes": 2, "has_replicas": True}, Schedule.TREES, ScheduleReason.REPLICAS),
        (HOMES, {"has_replicas": True, "replicas_pay": False}, Schedule.IDLE_DRAFTING, ScheduleReason.USELESS_DRAFTS),
        (HOMES, {"replicas_pay": False}, Schedule.TREES, ScheduleReason.FASTEST),
    ],
)
def test_each_situation_gets_its_schedule_and_reason(measured, options, schedule, reason):
    choice = choose(measured, **options)
    assert (choice.schedule, choice.reason) == (schedule, reason)


@pytest.mark.parametrize("has_second_choices", [True, False])
@pytest.mark.parametrize(("measured", "costs"), [(LAN, ON_GPUS), (CPUS, ON_GPUS), (CPUS, ON_CPUS)])
def test_a_schedule_that_is_called_the_fastest_has_the_lowest_prediction(measured, costs, has_second_choices):
    situation = Situation(costs, has_second_choices=has_second_choices)
    for milliseconds in range(0, 150, 5):
        distant = replace(measured, network_seconds=milliseconds / 1000)
        plans = make_plans(distant, distant, drafts_on_gpu=costs.drafts_on_gpu)
        rivals = _in_rounds(plans, situation, ScheduleReason.FASTEST), _pipelined(plans, situation, ScheduleReason.FASTEST)
        assert choose_schedule(plans, situation) == min(rivals, key=lambda choice: choice.token_seconds)


def test_plain_decoding_is_predicted_to_take_a_round_trip_per_token():
    assert choose(replace(LAN, draft_seconds=0.2)).token_seconds == pytest.approx(0.033)


@pytest.mark.parametrize(("measured", "schedule"), [(SLOW_HOST, Schedule.ROUNDS), (CPUS, Schedule.TREES)])
def test_a_head_is_predicted_by_its_own_plan(measured, schedule):
    head = plan_head(measured, HeadCosts(0.001), present_depth=3)
    assert choose(measured, has_drafter=False, head=head) == (schedule, head.token_seconds, ScheduleReason.FASTEST)


def on_cpus(policy, delay, machines, text=None):
    world = CpuWorld(policy, text or acceptance(0.8), delay, machines).answer(128)
    return world, world.tpot()


def on_gpus(profile, **options):
    world = GpuWorld(Streaming(), acceptance(0.8), Gpus(PROFILES[profile], **options))
    return world, world.run(128).milliseconds


WRONG = Acceptance([0] * 400, [0.7] * 400, [0.7])
SESSIONS = {
    Schedule.PLAIN: lambda: on_cpus(Streaming(), 0.5, Machines(REAL_PAIR, 17, shared=True), WRONG),
    Schedule.ROUNDS: lambda: on_cpus(BlockingPolicy(), 10, Machines(MEMORY_BOUND)),
    Schedule.IDLE_DRAFTING: lambda: on_gpus("dense"),
    Schedule.TURNS: lambda: on_gpus("host"),
    Schedule.TREES: lambda: on_gpus("dense", shares=(1 / 3,) * 3, delay=25),
}


@pytest.mark.parametrize("schedule", SESSIONS)
def test_a_session_counts_its_schedule_and_a_prediction_near_its_measured_time(schedule):
    world, milliseconds = SESSIONS[schedule]()
    choice = world.session.counts.main_choice()
    assert (choice.schedule, world.session.counts.scheduled.total()) == (schedule, 127)
    assert 1000 * choice.token_seconds == pytest.approx(milliseconds, rel=0.35)


@pytest.mark.parametrize(
    ("policy", "reason"), [(Plain, ScheduleReason.OFF), (lambda: BlockingPolicy(3), ScheduleReason.BLOCKING)]
)
def test_nothing_is_predicted_where_nothing_is_planned(policy, reason):
    choice = CpuWorld(policy(), acceptance(0.8), 1, Machines()).answer(8).session.counts.main_choice()
    assert (choice.token_seconds, choice.reason) == (0.0, reason)
