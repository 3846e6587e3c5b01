"""The guarantee of docs/ADAPTIVE.md, counted over many seeds of a real session whose drafter pushes one token."""

import math
import random
from collections import Counter
from dataclasses import dataclass, replace
from itertools import product
from statistics import fmean

import numpy as np
import pytest

from dsd_core.speculation.acceptance.acceptance import MAX_TOLERANCE_NATS, Adaptive
from dsd_core.speculation.acceptance.importance import KeyTokens
from dsd_core.speculation.sampling.sampling import SamplingParams
from dsd_core.speculation.sampling.target import ChoiceRule, verdict
from dsd_core.speculation.schedules.blocking import BlockingPolicy
from dsd_core.speculation.session import Session, SessionConfig
from tests.core.speculation.sampling.reference import scores
from tests.core.speculation.simulation import CALM, World
from tests.core.speculation.test_simulation import ROUND_SECONDS, a_policy, some_weather

LOGITS = np.array([1.0, 0.4, 0.0, -1.0], np.float32)
PUSHED = 1
SAMPLING = SamplingParams(temperature=0.7)
TOLERANCE = 1.0
FIXED = Adaptive(TOLERANCE, weighs_importance=False)
"""The rule that uses all of its tolerance."""
DEVIATIONS = 4
"""The standard deviations that a count may be beyond its bound. The seeds are fixed, so no test fails by chance."""


@dataclass
class Model:
    """A target with the same logits at every position, and a drafter that always proposes PUSHED first."""

    params: SamplingParams
    allowed: np.ndarray | None = None
    others: tuple[int, ...] = ()

    def verdict(self, row, context):
        rule = ChoiceRule(self.params, top_count=8)
        return verdict(row, LOGITS, rule, position=len(context), history=np.array(context), allowed=self.allowed)

    def probability(self, token, context=(0,)):
        found = scores(LOGITS, np.array(context), replace(self.params, seed=0), position=0)
        return math.exp(found.log_probs[token])

    def draft(self, context):
        return PUSHED

    def propose(self, tokens, steps):
        chain = ()
        for _ in range(steps):
            chain += (self.draft((*tokens, *chain)),)
        return [chain, *((other,) for other in self.others)]


class Schemer(Model):
    """This drafter reads the next position's noise, and pushes its token only where it could be accepted twice in a row."""

    def draft(self, context):
        top = self.verdict(0, (*context, PUSHED)).top
        is_near = any(each.token == PUSHED and top[0].score - each.score <= TOLERANCE for each in top)
        return PUSHED if is_near or context[-1] == PUSHED else 0


class SampledWorld(World):
    def _verdict(self, node, context):
        return self._target.verdict(node.id, context)

    def _check_text(self, answer):
        """Any text may occur; the tests count them."""


def answers(rule, model, *, seeds, tokens, has_faults=False):
    """Return each seed's committed tokens: in `blocking`, or with any policy and lanes over a faulty network."""
    found = []
    for seed in range(seeds):
        chance, seeded = random.Random(seed), replace(model, params=replace(model.params, seed=seed))
        policy, weather = (
            (a_policy(chance), replace(some_weather(chance), stop=0)) if has_faults else (BlockingPolicy(12), CALM)
        )
        config = SessionConfig(100, draft_slack=40, round_seconds=ROUND_SECONDS, lanes=chance.choice([1, 1 + has_faults]))
        session = Session(policy, config, rule)
        world = SampledWorld(session, seeded, seeded, weather=weather, seed=seed, stages=1, linear=False)
        found.append(world.ask([0], tokens).tokens)
    return found


def shifted(probability, nats):
    """Return the probability whose odds are e^nats times as large."""
    return probability / (probability + (1 - probability) * math.exp(-nats))


def is_within(count, trials, low, high):
    def luck(share):
        return DEVIATIONS * math.sqrt(share * (1 - share) / trials) + 1 / trials

    return low - luck(low) <= count / trials <= high + luck(high)


def tokens_beyond(nats, found):
    """Return the tokens whose odds have changed by more than e^nats."""
    counts, model = Counter(each.token for answer in found for each in answer), Model(SAMPLING)
    bounds = {token: [shifted(model.probability(token), by) for by in (-nats, nats)] for token in range(len(LOGITS))}
    return {token for token, (low, high) in bounds.items() if not is_within(counts[token], counts.total(), low, high)}


@pytest.mark.faults("core")
@pytest.mark.parametrize(
    ("rule", "others", "has_faults"),
    [
        (FIXED, (), False),
        (FIXED, (2, 3), True),
        (replace(FIXED, window=1), (), False),
        (Adaptive(2 * TOLERANCE, 0.5, key_tokens=KeyTokens(frozenset({3}))), (2,), False),
    ],
    ids=["fixed", "trees and failover", "late", "importance and latency factor"],
)
def test_a_drafter_changes_a_tokens_odds_by_no_more_than_the_tolerance(rule, others, has_faults):
    found = answers(rule, Model(SAMPLING, others=others), seeds=200, tokens=24, has_faults=has_faults)
    assert any(each.drift for answer in found for each in answer)
    assert not tokens_beyond(TOLERANCE, found)


@pytest.mark.faults("core")
def test_a_drafter_that_pushes_one_token_comes_near_the_bound():
    assert PUSHED in tokens_beyond(0.7 * TOLERANCE, answers(FIXED, Model(SAMPLING), seeds=200, tokens=24))


class WithoutNoise(Adaptive):
    """This rule takes the gap between plain log-probabilities."""

    def near_misses(self, verdict, *others):
        top = tuple(replace(each, score=each.log_prob) for each in verdict.top)
        return super().near_misses(replace(verdict, top=top), *others)


@pytest.mark.faults("core")
@pytest.mark.parametrize(
    "broken",
    [WithoutNoise(TOLERANCE, weighs_importance=False), replace(FIXED, most=TOLERANCE / SAMPLING.temperature)],
    ids=["gap without noise", "gap before the temperature"],
)
def test_the_count_exposes_a_broken_rule(broken):
    assert PUSHED in tokens_beyond(TOLERANCE, answers(broken, Model(SAMPLING), seeds=200, tokens=24))


@pytest.mark.faults("core")
@pytest.mark.parametrize(("kind", "window"), [(Model, 0), (Schemer, 0), (Model, 1)], ids=["pushing", "reading ahead", "late"])
def test_every_whole_answer_stays_within_its_bounds_and_the_reported_one(kind, window):
    seeds, length, model = 1200, 4, kind(replace(SAMPLING, repetition_penalty=1.5))
    found = answers(replace(FIXED, window=window), model, seeds=seeds, tokens=length)
    reported = {tuple(each.token for each in answer): sum(each.kl_bound for each in answer) for answer in found}
    counts, divergence = Counter(tuple(each.token for each in answer) for answer in found), 0.0
    for text in product(range(len(LOGITS)), repeat=length):
        exact = [model.probability(token, (0, *text[:at])) for at, token in enumerate(text)]
        low, high = (math.prod(shifted(each, nats) for each in exact) for nats in (-TOLERANCE, TOLERANCE))
        assert is_within(counts[text], seeds, low, high), text
        if counts[text]:
            assert reported[text] == pytest.approx(math.log(high / math.prod(exact)))
            divergence += counts[text] / seeds * math.log(counts[text] / seeds / math.prod(exact))
    assert divergence < fmean(reported[text] for text in counts.elements())


@pytest.mark.parametrize(
    "model",
    [
        Model(replace(SAMPLING, top_k=1)),
        Model(replace(SAMPLING, top_p=0.75, logit_bias=((PUSHED, -0.5),))),
        Model(replace(SAMPLING, min_p=0.3, logit_bias=((PUSHED, -0.5),))),
        Model(SAMPLING, allowed=np.array([0, 2])),
        Model(SamplingParams(), allowed=np.array([0, 2])),
    ],
    ids=["top-k", "top-p", "min-p", "grammar", "greedy grammar"],
)
def test_an_excluded_token_is_never_committed_at_any_tolerance(model):
    def commits_it(model):
        found = answers(replace(FIXED, most=MAX_TOLERANCE_NATS), model, seeds=3, tokens=12)
        return any(each.token == PUSHED for answer in found for each in answer)

    assert not commits_it(model)
    assert commits_it(Model(replace(model.params, top_k=0, top_p=1.0, min_p=0.0)))


def test_a_key_token_adds_nothing_to_the_kl_bound_unless_the_rule_ignores_importance():
    said, rule = Model(replace(SAMPLING, seed=0)).verdict(0, (0,)), Adaptive(TOLERANCE, key_tokens=KeyTokens(frozenset({0})))
    assert rule.kl_bound(said, 0) == 0 < replace(rule, weighs_importance=False).kl_bound(said, 0)
