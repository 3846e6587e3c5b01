"""Stages that secretly share a host show it in their pass times."""

from dataclasses import replace

import pytest

from dsd_core.speculation.costs import CostCurve, PipelineCosts
from dsd_core.speculation.schedules.competition import Competition
from dsd_core.speculation.schedules.retry import MIN_PAUSE_TOKENS
from dsd_core.speculation.schedules.streaming import Streaming
from testbed.emulation.cpu_world import GPU_LIKE, CpuWorld, Machines, curve
from testbed.emulation.virtual_time import RIGHT, acceptance

SEPARATE = PipelineCosts((CostCurve(((1, 0.5), (8, 0.5))),) * 2)
"""A frame's passes are said to take one second."""


def after(beside, alone=(), costs=SEPARATE, drafts=0.0):
    competition = Competition(costs)
    for seconds in beside:
        competition.add(1, seconds, frames=1.0, drafts=drafts)
    for seconds in alone:
        competition.add(1, seconds, frames=0.0, drafts=0.0)
    return competition


def test_two_slow_frames_beside_others_show_competition():
    assert not after([2]).is_seen
    assert after([2, 2], alone=[1] * 9).is_seen


def test_stragglers_show_none():
    assert not any(after([1, 4, 4, 1, 4][:count]).is_seen for count in range(6))


def test_it_takes_two_fast_frames_to_end_it():
    assert after([2, 2, 1]).is_seen
    assert not after([2, 2, 1, 1]).is_seen


def test_a_slowed_stage_is_no_competition_once_it_is_as_slow_alone():
    assert after([3, 3], alone=[3, 3]).is_seen
    assert not after([3, 3], alone=[3, 3, 3]).is_seen


def test_a_drafter_may_slow_the_stage_whose_device_it_shares():
    assert not after([1.5, 1.5], costs=replace(SEPARATE, drafter_stage=0), drafts=1.0).is_seen


def test_rounds_beside_that_drafter_show_that_a_stage_is_merely_slow():
    competition = after([3, 3], costs=replace(SEPARATE, drafter_stage=0))
    assert competition.is_seen
    for _ in range(3):
        competition.add(1, 3.0, frames=0.0, drafts=0.2)
    assert not competition.is_seen


@pytest.mark.parametrize(("alone", "is_seen"), [([], False), ([4], False), ([2], True)])
def test_a_long_context_is_compared_only_with_frames_alone_at_its_depth(alone, is_seen):
    competition = after([1, 1], alone=[1])
    competition.set_depth(50_000)
    assert not competition.holds_back(9, 9.0, is_prompt=False)
    for seconds, frames in [*((each, 0.0) for each in alone), (4, 1.0), (4, 1.0)]:
        competition.add(1, seconds, frames=frames, drafts=0.0)
    assert competition.is_seen is is_seen


@pytest.mark.parametrize(("prompt", "is_mistaken"), [(60, True), (300, False)])
def test_separate_hosts_that_a_long_prompt_slows_are_never_taken_for_shared_ones(monkeypatch, prompt, is_mistaken):
    monkeypatch.setattr("dsd_core.speculation.schedules.competition.SHALLOW_TOKENS", 64)
    findings, add = [], Competition.add
    monkeypatch.setattr(Competition, "add", lambda self, *times: (add(self, *times), findings.append(self.is_seen)))
    slowed = Machines(curve(63, 66, 72, 84, 156), draft=2)
    CpuWorld(Streaming(), acceptance(0.8), 1, slowed, stages=(GPU_LIKE,) * 3).run(24, (RIGHT,) * prompt)
    assert any(findings) is is_mistaken


def test_a_finding_outlasts_the_growth_of_the_context_until_its_next_trial():
    competition = after([2, 2])
    competition.set_depth(50_000)
    competition.add(1, 4.0, frames=0.0, drafts=0.0)
    assert competition.is_seen
    competition.begin_request()
    assert not competition.is_seen


def test_few_frames_are_in_flight_until_there_is_evidence():
    assert [after([1] * count).holds_back(2, 1.0, is_prompt=False) for count in range(3)] == [True, True, False]
    assert not after([]).holds_back(9, 0.3, is_prompt=False), "on long links, many frames leave a host idle"


@pytest.mark.parametrize(
    "change",
    [{"stages_share_cores": True}, {"prefers_chains": True}, {"stages": SEPARATE.stages[:1]}, {"stages": (None, None)}],
)
def test_other_pipelines_are_left_to_the_plan_and_the_guard(change):
    competition = after([9, 9], costs=replace(SEPARATE, **change))
    assert not competition.is_seen
    assert not Competition(competition.costs).holds_back(9, 9.0, is_prompt=False)


def test_only_the_first_finding_is_checked_by_the_next_request():
    competition, is_tried = after([2, 2]), []
    for _ in range(2):
        competition.begin_request()
        is_tried.append(not competition.is_seen)
        competition.add(1, 2.0, frames=1.0, drafts=0.0)
    assert is_tried == [True, False]


def test_pipelining_is_tried_again_after_pauses_that_double():
    competition, pauses = after([]), []
    for _ in range(2):
        for _ in range(2):
            competition.add(1, 2.0, frames=1.0, drafts=0.0)
        pauses.append(0)
        while competition.is_seen:
            competition.on_committed()
            pauses[-1] += 1
    assert pauses == [MIN_PAUSE_TOKENS, 2 * MIN_PAUSE_TOKENS]
