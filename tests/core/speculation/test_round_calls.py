"""Bounds on a session's Python calls per round. Between two passes the CPU's caches are cold, so each takes microseconds."""

import cProfile

import pytest

from dsd_core.speculation.costs import PipelineCosts
from dsd_core.speculation.drafting.draft_cache import DraftCache, DraftCacheView
from dsd_core.speculation.events import Ask, LaneOpened, Send, VerdictsArrived
from dsd_core.speculation.frames import ComputeTime, HeadDrafts, Verdict
from dsd_core.speculation.schedules.policy import Plain
from dsd_core.speculation.schedules.streaming import Streaming, WarmState
from dsd_core.speculation.schedules.with_head import WithHead
from dsd_core.speculation.session import Session, SessionConfig
from testbed.emulation.gpu_profiles import PROFILES
from testbed.emulation.gpu_world import curve_of
from testbed.emulation.verdicts import rule_at

STAGE = curve_of(PROFILES["fast-moe"].target, 0.5, overhead=2.0)
HYBRID = PipelineCosts((STAGE, STAGE), 0.005, prefers_chains=True, has_head=True, on_gpus=True, rollback_rows=4)
WARM_UP, ROUNDS, HEAD_STEP_SECONDS, WRONG = 30, 60, 0.002, 0


def answer(frame):
    """The target counts upwards, and its head misses every fifth number."""
    last = [row for index, row in enumerate(frame.nodes) if all(each.token != WRONG for each in frame.nodes[: index + 1])][-1]
    numbers = range(last.token + 2, last.token + 2 + (frame.head_depth or 0))
    steps = tuple(((number if number % 5 else WRONG, 0.75),) for number in numbers)
    drafts = HeadDrafts(last.id, steps, HEAD_STEP_SECONDS * len(steps)) if steps else None
    verdicts = tuple(Verdict(row.id, row.token + 1, 1.0) for row in frame.nodes)
    seconds = STAGE.seconds(len(frame.nodes))
    return VerdictsArrived(1, verdicts, ComputeTime(2 * seconds, seconds), drafts)


def calls_per_round(profile):
    return sum(entry.callcount for entry in profile.getstats()) / ROUNDS


@pytest.mark.parametrize(("has_head", "before_frame", "in_all"), [(False, 80, 90), (True, 290, 530)], ids=["plain", "head"])
def test_a_round_takes_few_calls(has_head, before_frame, in_all):
    state, config = WarmState(), SessionConfig(2000, asks_drafter=False)
    policy = WithHead(Streaming(state=state), state) if has_head else Plain()
    session = Session(policy, config, draft_cache=DraftCacheView(DraftCache(), rule_at(1.0)) if has_head else None)
    session.step(LaneOpened(1, costs=HYBRID), now := 0.0)
    actions = session.step(Ask((1,), 1000), now)
    stepping, settling = cProfile.Profile(builtins=False), cProfile.Profile(builtins=False)
    for index in range(WARM_UP + ROUNDS):
        if index == WARM_UP:
            stepping.clear()
            settling.clear()
        [frame] = [action.frame for action in actions if isinstance(action, Send)]
        arrived = answer(frame)
        now += 0.007 + arrived.time.total + (arrived.drafts.seconds if arrived.drafts else 0.0)
        actions = stepping.runcall(session.step, arrived, now)
        settling.runcall(session.settle)
    assert (len(session.tree.tokens) > 2 * (WARM_UP + ROUNDS)) == has_head
    assert calls_per_round(stepping) <= before_frame
    assert calls_per_round(stepping) + calls_per_round(settling) <= in_all
