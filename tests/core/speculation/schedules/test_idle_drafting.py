"""A drafter that shares a stage's GPU, in virtual time, with the pass times of the device test bed."""

import pytest

from dsd_core.speculation.schedules.blocking import BlockingPolicy
from dsd_core.speculation.schedules.policy import Plain
from dsd_core.speculation.schedules.streaming import Streaming
from testbed.emulation.gpu_profiles import PROFILES
from testbed.emulation.gpu_world import Gpus, GpuWorld
from testbed.emulation.virtual_time import RIGHT, acceptance

TOKENS = 150


def answered(policy, gpus, rate=0.8, **options):
    world = GpuWorld(policy, acceptance(rate), gpus, **options)
    tpot = world.run(TOKENS).milliseconds
    assert [each.token for each in world.committed] == [RIGHT] * TOKENS
    return world, tpot


@pytest.mark.sampled("core")
@pytest.mark.parametrize("drafter_at", [0, 1], ids=["first stage", "last stage"])
@pytest.mark.parametrize("profile", ["dense", "moe-cuda"])
def test_drafts_fill_the_time_in_which_the_other_machine_computes(profile, drafter_at):
    gpus = Gpus(PROFILES[profile], drafter_at=drafter_at)
    world, tpot = answered(Streaming(), gpus)
    assert world.rig.stages[drafter_at].delay < 0.03 * world.now
    assert tpot < answered(BlockingPolicy(), gpus)[1] / 1.05


def test_expensive_rows_are_pipelined_with_only_likely_drafts():
    gpus = Gpus(PROFILES["host"])
    world, tpot = answered(Streaming(), gpus)
    assert world.session.report()["pipelined"]
    assert world.drafter.model.passes < 1.6 * TOKENS
    assert tpot < answered(BlockingPolicy(), gpus)[1] / 1.05


@pytest.mark.faults("core")
def test_distant_machines_are_still_pipelined():
    world, _ = answered(Streaming(), Gpus(PROFILES["dense"], shares=(1 / 3,) * 3, delay=19))
    assert world.session.report()["pipelined"]


@pytest.mark.sampled("core")
@pytest.mark.parametrize(("shares", "rate"), [((1.0,), 0.8), ((0.5, 0.5), 0.5), ((0.5, 0.5), 0.01)])
def test_the_default_keeps_up_with_off_and_blocking(shares, rate):
    gpus = Gpus(PROFILES["dense"], shares)
    default, off, blocking = (answered(policy, gpus, rate)[1] for policy in (Streaming(), Plain(), BlockingPolicy()))
    assert 0.97 * default <= min(off, blocking)


@pytest.mark.parametrize("delay", [0, 19], ids=["LAN", "distant"])
def test_the_drafter_prefills_after_the_stage_on_its_gpu_and_before_the_first_token(delay):
    world, rows = GpuWorld(Streaming(), acceptance(0.8), Gpus(PROFILES["dense"], delay=delay)), 32
    asked_at, draft = [], world._draft
    world._draft = lambda request: (asked_at.append(world.now), draft(request))
    world.run(8, prompt=(RIGHT,) * rows)
    first_stages_pass = PROFILES["dense"].target[rows] / 2 / 1000
    assert first_stages_pass <= asked_at[0] < world.committed_at[0]
