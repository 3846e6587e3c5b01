"""The policy on stages with recurrent layers, whose passes the real planner decides, in virtual time."""

from dataclasses import replace

import pytest

from dsd_core.speculation.schedules.plan import Measurements, best_blocking
from dsd_core.speculation.schedules.streaming import Streaming
from dsd_engine.weights.gguf.recurrent import MAX_SNAPSHOTS
from testbed.emulation.gpu_profiles import PROFILES
from testbed.emulation.gpu_world import Gpus, GpuWorld, Rig
from testbed.emulation.hybrid_world import hybrid_rig
from testbed.emulation.virtual_time import acceptance

DENSE, MOE = (Gpus(PROFILES[name]) for name in ("dense", "moe-cuda"))


def tpot(rig, sessions=1, tokens=300):
    for seed in range(1, sessions + 1):
        GpuWorld(Streaming(), acceptance(0.75, seed=seed), rig)
    return rig.answer(tokens)


def per_token(rig, count):
    return count / sum(len(each.committed) for each in rig.sessions)


def test_rounds_end_with_the_snapshots_and_are_shorter_if_every_rejection_is_replayed():
    llama = Measurements(0.85, 0.001, 0.002, tuple(0.05 + 0.002 * rows for rows in range(32)))
    lengths = [best_blocking(replace(llama, rollback_rows=rows)).lookahead for rows in (None, 0, 4)]
    assert lengths[0] > lengths[1] > lengths[2] == 4


@pytest.mark.faults("core")
@pytest.mark.parametrize("snapshots", [0, MAX_SNAPSHOTS])
def test_where_rows_are_dear_a_hybrid_keeps_to_frames_of_one_row(snapshots):
    rig = hybrid_rig(MOE, 4, snapshots)
    assert tpot(rig) < 1.15 * tpot(Rig(MOE))
    assert per_token(rig, rig.stages[0].replayed_rows) < 0.05


@pytest.mark.faults("core")
def test_the_sessions_of_a_group_share_one_pass_and_replay_next_to_nothing():
    rig = hybrid_rig(DENSE, 7, MAX_SNAPSHOTS)
    assert tpot(rig, 4, 150) < 0.75 * tpot(hybrid_rig(DENSE, 12, 0), 4, 150)
    stage = rig.stages[0]
    assert stage.model.passes < 1.1 * len(stage.batches)
    assert per_token(rig, stage.replayed_rows) < 0.1
