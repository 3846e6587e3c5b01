"""A session asks for a plug-in's ruling by an action, and reports what became of each draft."""

import random
from dataclasses import replace

import pytest

from dsd_core.speculation.acceptance.acceptance import Adaptive, fixed_rule
from dsd_core.speculation.acceptance.fates import Fate
from dsd_core.speculation.acceptance.importance import KeyTokens
from dsd_core.speculation.acceptance.protocols import Ruling
from dsd_core.speculation.events import Ask, Emit, FinishReason, Judge, Judged, Origin, Stop, Tick, VerdictsArrived
from dsd_core.speculation.schedules.blocking import BlockingPolicy
from dsd_core.speculation.session import Session, SessionConfig
from tests.core.speculation.acceptance.test_acceptance import drafts, scored
from tests.core.speculation.acceptance.test_guarantee import PUSHED, SAMPLING, Model, SampledWorld
from tests.core.speculation.test_session import PROMPT, committed, in_flight, on_a_lane, torn
from tests.core.speculation.test_simulation import ROUND_SECONDS, a_policy, some_weather

VERDICTS = VerdictsArrived(1, (torn(4, 71, 61), torn(5, 62, 99), torn(6, 63, 99)))
"""The first draft, 61, misses by half a nat, and the second is right."""


def never_called(*_):
    raise AssertionError("a session's step must not run a plug-in")


def drafted(acceptance, **config):
    return in_flight(on_a_lane(Session(BlockingPolicy(3), SessionConfig(200, round_seconds=10, **config), acceptance)), 61, 62)


@pytest.mark.parametrize("plugin", ["rule", "signal"])
def test_a_plugin_is_asked_once_by_an_action_and_nothing_is_committed_meanwhile(plugin):
    session = drafted(Adaptive(2.0, 0.5, **{plugin: never_called}))
    [judge] = session.step(VERDICTS, 3.0)
    draft = judge.draft
    assert (draft.token, draft.choice, draft.gap, draft.tolerance, draft.confidences) == (61, 71, 0.5, 1.0, {61: 0.5})
    assert list(draft.context) == [*PROMPT, 50]
    assert session.step(VERDICTS, 4.0) == session.step(Tick(), 500.0) == []


def test_no_lane_becomes_overdue_because_a_plugin_is_slow():
    session = drafted(Adaptive(1.0, rule=never_called))
    [judge] = session.step(VerdictsArrived(1, VERDICTS.verdicts[:1]), 3.0)
    assert session.deadline is None
    assert session.step(Tick(), 500.0) == session.step(Tick(), 600.0) == []
    session.step(Judged(judge.node, Ruling(0.0, is_accepted=True)), 603.0)
    assert session.has_serving_lane
    assert 603.0 < session.deadline <= 613.0


@pytest.mark.parametrize(
    ("is_accepted", "tokens"),
    [(True, [(61, Origin.RELAXED), (62, Origin.ACCEPTED), (63, Origin.BONUS)]), (False, [(71, Origin.RECOVERED)])],
)
def test_the_ruling_decides_what_is_committed_whatever_the_tolerance(is_accepted, tokens):
    session = drafted(Adaptive(0.0, rule=never_called))
    [judge] = session.step(VERDICTS, 3.0)
    assert committed(session.step(Judged(judge.node, Ruling(0.25, is_accepted)), 3.1)) == tokens


def test_a_ruling_for_a_stopped_completion_is_ignored():
    session = drafted(Adaptive(1.0, rule=never_called))
    [judge] = session.step(VERDICTS, 3.0)
    session.step(Stop(FinishReason.CANCELLED), 3.1)
    late = Judged(judge.node, Ruling(0.0, is_accepted=True))
    assert session.step(late, 3.2) == []
    session.step(Ask((*PROMPT, 50), 9), 4.0)
    assert committed(session.step(late, 4.1)) == []


def test_dsds_own_rule_needs_no_action():
    actions = drafted(Adaptive(1.0, weighs_importance=False)).step(VERDICTS, 3.0)
    assert not any(isinstance(action, Judge) for action in actions)
    assert committed(actions)[0] == (61, Origin.RELAXED)


def test_a_rule_is_asked_about_further_drafts_in_the_order_of_their_gaps_within_the_budget():
    asked = []
    acceptance = Adaptive(0.0, drift_budget=2.5, rule=lambda draft, _: asked.append(draft.token) or draft.token > 2)
    assert acceptance.forgive(scored(5.0, 4.5, 4.0, 1.0), drafts(3, 2, 17, 1), 0.0) is None
    assert asked == [1, 2]


def test_a_signal_replaces_the_key_tokens_in_the_decision_and_in_the_kl_bound():
    said, own = scored(5.0, 4.5), Adaptive(1.0, key_tokens=KeyTokens(frozenset({1})))
    plugged = replace(own, signal=lambda _: 0.0)
    assert (own.forgive(said, drafts(1), 0.0), own.kl_bound(said, 1)) == (None, 0)
    assert plugged.forgive(said, drafts(1), 0.0).drift == 0.5
    assert plugged.kl_bound(said, 1) > 0


def fates_in(actions):
    tokens = [token for action in actions if isinstance(action, Emit) for token in action.tokens]
    return [[(each.draft.token, each.draft.gap, each.importance, each.fate) for each in token.drafts] for token in tokens]


def test_a_recording_session_lists_each_draft_with_its_gap_ruling_and_fate():
    session = drafted(Adaptive(1.0, rule=fixed_rule), records_drafts=True)
    [judge] = session.step(VERDICTS, 3.0)
    relaxed = session.step(Judged(judge.node, Ruling(0.25, is_accepted=True)), 3.1)
    assert fates_in(relaxed) == [[(61, 0.5, 0.25, Fate.RELAXED)], [(62, 0.0, None, Fate.ACCEPTED)], []]
    assert fates_in(drafted(None, records_drafts=True).step(VERDICTS, 3.0)) == [[(61, 0.5, None, Fate.REJECTED)]]
    assert fates_in(drafted(None).step(VERDICTS, 3.0)) == [[]]


class JudgingWorld(SampledWorld):
    """A ruling comes at once, or after many round timeouts."""

    def _perform(self, action):
        if not isinstance(action, Judge):
            return super()._perform(action)
        judged = Judged(action.node, self.session.acceptance.judge(action.draft))
        self._later(self._chance.choice([0.001, 5 * ROUND_SECONDS]), lambda: self._step(judged))


@pytest.mark.faults("core")
@pytest.mark.parametrize("window", [0, 2])
def test_any_policy_on_a_faulty_network_relaxes_only_what_the_plugin_accepts(window):
    acceptance, relaxed = Adaptive(0.0, window=window, rule=lambda draft, _: draft.token == PUSHED and draft.gap < 1), []
    for seed in range(100):
        chance, model = random.Random(seed), Model(replace(SAMPLING, seed=seed), others=(2,))
        config = SessionConfig(200, draft_slack=40, round_seconds=ROUND_SECONDS, lanes=chance.choice([1, 2]))
        session = Session(a_policy(chance), config, acceptance)
        world = JudgingWorld(session, model, model, weather=some_weather(chance), seed=seed, stages=1, linear=False)
        for prompt in ([0], [0, 3]):
            relaxed += [token for token in world.ask(prompt, 24).tokens if token.origin is Origin.RELAXED]
    assert {token.token for token in relaxed} == {PUSHED}
    assert max(token.drift for token in relaxed) < 1
