"""A forced schedule runs, and sends drafts, also where the planner would choose another."""

from functools import partial

import pytest

from dsd_core.speculation.schedules.schedule import PIPELINED, Schedule, ScheduleReason
from dsd_core.speculation.schedules.streaming import Streaming
from testbed.emulation import head_world
from testbed.emulation.cpu_world import COMPUTE_BOUND, GPU_LIKE, CpuWorld, Machines
from testbed.emulation.virtual_time import RIGHT, Cell, acceptance

FORCED = Schedule.IDLE_DRAFTING, Schedule.TURNS, Schedule.TREES
SETUPS = {
    "one shared CPU": (0, Machines(COMPUTE_BOUND, shared=True)),
    "one stage": (0, Machines(COMPUTE_BOUND, stages=1, shared=True)),
    "distant GPUs": (25, Machines(GPU_LIKE, draft=2)),
}
TOKENS = 24


@pytest.mark.parametrize("setup", SETUPS)
@pytest.mark.parametrize("schedule", FORCED)
def test_every_token_is_committed_under_the_forced_schedule(schedule, setup):
    delay, machines = SETUPS[setup]
    counts = CpuWorld(Streaming(forced=schedule), acceptance(0.8), delay, machines).answer(TOKENS).session.counts
    assert set(counts.scheduled) == {(schedule, ScheduleReason.FORCED)}
    assert counts.brought.total() > TOKENS / 8  # One stage leaves its drafter the least time.


@pytest.mark.parametrize("schedule", FORCED)
def test_a_head_alone_follows_a_forced_pipelined_schedule_and_cannot_draft_while_idle(schedule, monkeypatch):
    monkeypatch.setattr(head_world, "Streaming", partial(Streaming, forced=schedule))
    world = head_world.HeadWorld(Cell(3, 25, 2, 5, 0.2), head_world.Head(), None)
    world.run(TOKENS)
    assert [each.token for each in world.committed] == [RIGHT] * TOKENS
    assert world.session.counts.brought.total() > TOKENS / 4
    choice = world.session.counts.main_choice()
    assert (choice.schedule is schedule) if schedule in PIPELINED else (choice.reason is ScheduleReason.NO_DRAFTER)


def test_the_planner_would_not_pipeline_on_one_shared_cpu():
    delay, machines = SETUPS["one shared CPU"]
    counts = CpuWorld(Streaming(), acceptance(0.8), delay, machines).answer(TOKENS).session.counts
    assert counts.main_choice().schedule not in PIPELINED
