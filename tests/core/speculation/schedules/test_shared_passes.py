"""Several sessions on the same GPUs, in virtual time."""

import math
from collections import Counter
from dataclasses import replace
from statistics import fmean

import pytest

from dsd_core.speculation.schedules.streaming import Streaming, WarmState
from dsd_node.stage import groups
from testbed.emulation.gpu_profiles import PROFILES
from testbed.emulation.gpu_world import Gpus, GpuWorld, Rig
from testbed.emulation.virtual_time import RIGHT, acceptance

LAN = Gpus(PROFILES["dense"])
HOMES = replace(LAN, shares=(1 / 3,) * 3, delay=19, link_row=2.1)
TOKENS = 80


def rig_of(gpus, sessions=4, first_seed=1, **options):
    rig = Rig(gpus)
    for seed in range(sessions):
        GpuWorld(Streaming(), acceptance(0.8, seed=first_seed + seed % 4), rig, **options)
    return rig


def sessions_per_pass(stage):
    return fmean(map(len, stage.batches[len(stage.batches) // 3 :]))


@pytest.mark.faults("core")
@pytest.mark.parametrize(("stages", "sessions"), [(1, 4), (2, 4), (2, 3), (3, 6)])
def test_sessions_travel_in_as_many_groups_as_there_are_stages(stages, sessions):
    rig = rig_of(replace(LAN, shares=(1 / stages,) * stages), sessions)
    rig.answer(TOKENS)
    assert list(map(sessions_per_pass, rig.stages)) == pytest.approx([sessions / stages] * stages, rel=0.1)
    assert rig.drafter.model.rows / rig.drafter.model.passes > 0.8 * sessions / stages
    assert {each.token for session in rig.sessions for each in session.committed} == {RIGHT}


def share_of_equal_chains(gpus):
    """Return the share of the later passes whose sessions each attend only to their own cells, and the TPOT."""
    shares, tpots = zip(*(run_with_charges(rig_of(gpus, first_seed=seed)) for seed in (1, 5, 9)), strict=True)
    return fmean(shares), fmean(tpots)


def run_with_charges(rig):
    charges = []
    with pytest.MonkeyPatch.context() as patch:

        def attention_of_pass(self, frames, sessions, charge=Gpus.attention_of_pass):
            charges.append((charge(self, frames, sessions), sum(self.attention(len(frame.nodes)) for frame in frames)))
            return charges[-1][0]

        patch.setattr(Gpus, "attention_of_pass", attention_of_pass)
        tpot = rig.answer(2 * TOKENS)
    return fmean(paid == pytest.approx(own) for paid, own in charges[len(charges) // 3 :]), tpot


@pytest.mark.faults("core")
def test_deep_groups_send_chains_of_one_length_where_the_library_then_skips_cells(monkeypatch):
    deep = replace(LAN, depth=94_000, has_kv_rows=True)
    chains, chains_tpot = share_of_equal_chains(deep)
    monkeypatch.setattr(groups, "MIN_SKIPPED_CELLS", math.inf)
    trees, trees_tpot = share_of_equal_chains(deep)
    assert chains > 0.9 > 0.5 > trees
    assert chains_tpot < 0.95 * trees_tpot


def test_separate_clients_form_groups_too():
    rig = rig_of(replace(LAN, drafter_at=None), is_separate=True)
    rig.answer(TOKENS)
    assert list(map(sessions_per_pass, rig.stages)) == pytest.approx([2, 2], rel=0.1)


@pytest.mark.faults("core")
@pytest.mark.parametrize(("gpus", "speedup"), [(LAN, 1.2), (HOMES, 1.0)], ids=["LAN", "three homes"])
def test_groups_are_faster_than_stages_that_form_none(gpus, speedup):
    assert rig_of(replace(gpus, forms_groups=False)).answer(TOKENS) > speedup * rig_of(gpus).answer(TOKENS)


@pytest.mark.faults("core")
def test_a_session_whose_first_drafts_fail_goes_on_drafting_with_its_group():
    rig, text = rig_of(LAN, 3), acceptance(0.8)
    unlucky = GpuWorld(Streaming(), replace(text, ranks=[0] * 12 + list(text.ranks)[12:]), rig)
    rig.answer(2 * TOKENS)
    assert len(unlucky.committed) > 1.8 * unlucky.session.counts.frames


@pytest.mark.faults("core")
def test_a_session_that_has_mistaken_a_wait_for_a_slow_drafter_soon_drafts_again():
    rig, state = rig_of(LAN, 3), WarmState()
    state.estimates.on_drafted(1, 0.3)
    misled = GpuWorld(Streaming(state=state), acceptance(0.8), rig)
    rig.answer(2 * TOKENS)
    assert len(misled.committed) > 1.8 * misled.session.counts.frames


@pytest.mark.parametrize("stalls_at", [0.6, 1.0, 1.3])
def test_a_stalled_session_keeps_a_frame_waiting_at_an_idle_stage_for_at_most_one_pass(stalls_at):
    rig, waits = rig_of(LAN), Counter()
    rig.call_at(stalls_at, lambda: setattr(rig.sessions[3], "_transmit", lambda *_: None))
    for session in rig.sessions:
        session.ask(4 * TOKENS)
    while (before := rig.now) < 3:
        held = [(stage, len(stage.batches)) for stage in rig.stages if stage._waiting and not stage._is_busy]
        rig.advance()
        for stage, number in held if before > stalls_at else ():
            waits[stage, number] += (rig.now - before) / stage._costs.typical_seconds
    assert max(waits.values()) == pytest.approx(1.0)
    assert sum(passes > 0.99 for passes in waits.values()) == 1
    assert [session.committed_at[-1] > 2.5 for session in rig.sessions] == [True, True, True, False]
