"""Several sessions on the same GPUs, in virtual time."""

from dataclasses import replace
from itertools import pairwise
from statistics import fmean

import pytest

from benchmarks.devices.profiles import PROFILES
from benchmarks.emulation.gpu_world import Gpus, GpuWorld, Rig
from benchmarks.emulation.virtual_time import RIGHT, acceptance
from dsd_core.decoding.lookahead.streaming import Streaming, WarmState

LAN = Gpus(PROFILES["dense"])
HOMES = replace(LAN, shares=(1 / 3,) * 3, delay=19, link_row=2.1)
TOKENS = 80


def rig_of(gpus, sessions=4, **options):
    rig = Rig(gpus)
    for seed in range(sessions):
        GpuWorld(Streaming(), acceptance(0.8, seed=1 + seed % 4), rig, **options)
    return rig


def sessions_per_pass(stage):
    return fmean(map(len, stage.batches[len(stage.batches) // 3 :]))


@pytest.mark.parametrize(("stages", "sessions"), [(1, 4), (2, 4), (2, 3), (3, 6)])
def test_sessions_travel_in_as_many_groups_as_there_are_stages(stages, sessions):
    rig = rig_of(replace(LAN, shares=(1 / stages,) * stages), sessions)
    rig.answer(TOKENS)
    assert list(map(sessions_per_pass, rig.stages)) == pytest.approx([sessions / stages] * stages, rel=0.1)
    assert rig.drafter.model.rows / rig.drafter.model.passes > 0.8 * sessions / stages
    assert {each.token for session in rig.sessions for each in session.committed} == {RIGHT}


def test_separate_clients_form_groups_too():
    rig = rig_of(replace(LAN, drafter_at=None), is_separate=True)
    rig.answer(TOKENS)
    assert list(map(sessions_per_pass, rig.stages)) == pytest.approx([2, 2], rel=0.1)


@pytest.mark.parametrize(("gpus", "speedup"), [(LAN, 1.2), (HOMES, 1.0)], ids=["LAN", "three homes"])
def test_groups_are_faster_than_stages_that_form_none(gpus, speedup):
    assert rig_of(replace(gpus, forms_groups=False)).answer(TOKENS) > speedup * rig_of(gpus).answer(TOKENS)


def test_a_session_whose_first_drafts_fail_goes_on_drafting_with_its_group():
    rig, text = rig_of(LAN, 3), acceptance(0.8)
    unlucky = GpuWorld(Streaming(), replace(text, ranks=[0] * 12 + list(text.ranks)[12:]), rig)
    rig.answer(2 * TOKENS)
    assert len(unlucky.committed) > 1.8 * unlucky.session.counts.frames


def test_a_session_that_has_mistaken_a_wait_for_a_slow_drafter_soon_drafts_again():
    rig, state = rig_of(LAN, 3), WarmState()
    state.estimates.on_drafted(1, 0.3, alone=True)
    misled = GpuWorld(Streaming(state=state), acceptance(0.8), rig)
    rig.answer(2 * TOKENS)
    assert len(misled.committed) > 1.8 * misled.session.counts.frames


def test_a_stalled_session_delays_the_others_by_at_most_one_pass():
    def longest_gap(rig):
        rig.answer(TOKENS)
        return max(late - early for each in rig.sessions[:3] for early, late in pairwise(each.committed_at) if late > 1)

    stalling = rig_of(LAN)
    stalling.call_at(1.0, lambda: setattr(stalling.sessions[3], "_transmit", lambda *_: None))
    assert longest_gap(stalling) <= longest_gap(rig_of(LAN)) + stalling.stages[0].advertised.seconds(8)
    assert stalling.sessions[3].committed_at[-1] < 1.2 < stalling.now
