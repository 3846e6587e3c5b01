"""The default policy on fast GPUs with a slow host, in virtual time."""

from functools import cache
from statistics import fmean

import pytest

from dsd_core.speculation.schedules.policy import Plain
from dsd_core.speculation.schedules.streaming import WarmState
from dsd_engine.weights.gguf.recurrent import MAX_SNAPSHOTS
from testbed.emulation import head_world
from testbed.emulation.gpu_profiles import PROFILES
from testbed.emulation.gpu_world import SLOW_HOST, Gpus, GpuWorld, Rig
from testbed.emulation.head_world import GpuHeadWorld
from testbed.emulation.hybrid_world import hybrid_rig
from testbed.emulation.virtual_time import acceptance

pytestmark = pytest.mark.faults("core")

HITS, TOKENS = 0.75, 128
FAST = ["fast-moe", "fast-dense", "fast-moe-x3"]


def new_rig(profile, *, homes=False, hybrid=True):
    links = {"shares": (1 / 3,) * 3, "delay": 19, "link_row": 1} if homes else {}
    gpus = Gpus(PROFILES[profile], host=SLOW_HOST, **links)
    return hybrid_rig(gpus, 7, MAX_SNAPSHOTS) if hybrid else Rig(gpus)


def run(profile, head=HITS, model=HITS, agents=1, requests=3, **setting):
    """Return the mean TPOT and the rigs of all requests but the first."""
    states, rigs, times = [WarmState() for _ in range(agents)], [], []
    for request in range(requests):
        rigs.append(rig := new_rig(profile, **setting))
        for agent, state in enumerate(states):
            GpuHeadWorld(rig, head, model, state, seed=1 + request * agents + agent)
        times.append(rig.answer(TOKENS))
    return fmean(times[1:]), rigs[1:]


warm = cache(run)


def plain(profile):
    return GpuWorld(Plain(), acceptance(HITS), new_rig(profile)).rig.answer(32)


@pytest.mark.parametrize("profile", FAST)
def test_the_default_beats_plain_decoding_and_matches_the_better_source(profile):
    default, head, model = (warm(profile, **absent)[0] for absent in ({}, {"model": None}, {"head": None}))
    assert plain(profile) / default > 1.1
    assert min(head, model) / default > 0.98


@pytest.mark.parametrize("profile", FAST)
def test_a_draft_model_that_does_not_pay_is_not_run(profile):
    assert [rig.drafter.model.passes for rig in warm(profile)[1]] == [0, 0]


@pytest.mark.parametrize("profile", FAST)
def test_a_hybrids_rounds_carry_drafts_keep_their_graphs_and_leave_nothing_to_prune(profile):
    for rig in warm(profile)[1]:
        passes = rig.stages[0].model
        assert passes.rows > 2.5 * passes.passes
        assert passes.replays > 0.75 * passes.passes
        assert not rig.sessions[0].session.report()["pipelined"]


def test_a_hybrids_rounds_with_a_draft_model_keep_their_graphs():
    for rig in warm("fast-dense", head=None)[1]:
        assert rig.stages[0].model.replays > 0.75 * rig.stages[0].model.passes


def test_two_useless_sources_cost_little():
    assert plain("fast-moe") / run("fast-moe", 0.02, 0.02, requests=10)[0] > 0.95


def test_a_draft_model_replaces_a_poor_head():
    assert warm("fast-dense", head=None)[0] / run("fast-dense", head=0.3)[0] > 0.95


def test_between_homes_a_draft_models_trees_replace_the_head():
    default, model = (run("fast-moe", head, homes=True, hybrid=False, requests=4)[0] for head in (HITS, None))
    assert model / default > 0.95


@pytest.mark.parametrize("profile", ["fast-moe", "dense"])
def test_four_agents_use_the_better_source(profile):
    default, head, model = (run(profile, *hits, agents=4, requests=6)[0] for hits in ((HITS, HITS), (HITS, None), (None, HITS)))
    assert min(head, model) / default > 0.97


@pytest.mark.parametrize(("profile", "setting"), [("fast-moe", {"homes": True}), ("fast-moe-x3", {"hybrid": False})])
def test_verdicts_that_do_not_wait_for_the_head_are_faster_than_those_that_do(profile, setting, monkeypatch):
    deferred = run(profile, model=None, **setting)[0]
    monkeypatch.setattr(head_world, "responses", lambda _, arrived: [(1000 * arrived.drafts.seconds, arrived)])
    assert run(profile, model=None, **setting)[0] / deferred > 1.05


def test_an_answer_does_not_wait_for_drafts_that_never_follow(monkeypatch):
    responses = head_world.responses
    monkeypatch.setattr(head_world, "responses", lambda frame, arrived: responses(frame, arrived)[:1])
    without_head = run("fast-moe", None, None, homes=True, requests=2)[0]
    assert run("fast-moe", model=None, homes=True, requests=2)[0] < 1.05 * without_head


def test_the_hosts_time_for_a_draft_request_is_measured():
    state = WarmState()
    GpuHeadWorld(new_rig("fast-dense"), None, HITS, state).run(32)
    assert 1000 * state.estimates.measurements().request_seconds == pytest.approx(SLOW_HOST.draft_request)
