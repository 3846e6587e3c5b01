"""Verdicts from logits."""

import numpy as np
import pytest

from dsd_core.speculation.ids import TreeTokenId
from dsd_core.speculation.sampling.filters import kept_tokens
from dsd_core.speculation.sampling.sampling import SamplingParams, adjusted
from dsd_core.speculation.sampling.target import ChoiceRule, verdict

LOGITS = np.random.default_rng(7).normal(size=50).astype(np.float32)
HISTORY = np.array([3, 1, 4, 1, 5], dtype=np.int64)
RULES = [
    SamplingParams(),
    SamplingParams(repetition_penalty=1.7),
    SamplingParams(temperature=0.8, seed=5),
    SamplingParams(temperature=1.2, top_k=9, top_p=0.8, repetition_penalty=1.2, seed=5),
]


@pytest.mark.parametrize("params", RULES)
def test_statistics_do_not_change_the_choice(params: SamplingParams) -> None:
    bare = verdict(TreeTokenId(1), LOGITS, ChoiceRule(params), position=6, history=HISTORY)
    full = verdict(TreeTokenId(1), LOGITS, ChoiceRule(params, top_count=8), position=6, history=HISTORY)
    assert (bare.choice, bare.node) == (full.choice, full.node)
    assert bare.margin == pytest.approx(full.margin, abs=1e-6)
    assert bare.top == ()
    assert bare.entropy is None
    assert full.top[0].token == full.choice
    assert len(full.top) <= 8
    assert full.top[0].score - full.top[1].score == pytest.approx(full.margin, abs=1e-6)
    assert [best.score for best in full.top] == sorted((best.score for best in full.top), reverse=True)


def test_greedy_picks_the_most_likely_token_and_reports_its_margin() -> None:
    found = verdict(TreeTokenId(1), LOGITS, ChoiceRule(SamplingParams()), position=6)
    best, second = np.sort(LOGITS)[::-1][:2]
    assert found.choice == int(np.argmax(LOGITS))
    assert found.margin == pytest.approx(float(best - second))


def test_choice_indexes_of_one_prompt_sample_different_tokens() -> None:
    params = SamplingParams(temperature=1.5, seed=5)
    choices = {verdict(TreeTokenId(1), LOGITS, ChoiceRule(params, index), position=6).choice for index in range(40)}
    assert len(choices) > 5


def test_history_is_needed_for_a_penalty_but_not_for_plain_sampling() -> None:
    assert ChoiceRule(SamplingParams(repetition_penalty=1.1)).needs_history
    assert not ChoiceRule(SamplingParams(temperature=1.0, seed=1)).needs_history


def test_entropy_ignores_masked_tokens() -> None:
    flat = np.zeros(16, dtype=np.float32)
    params = SamplingParams(temperature=1.0, seed=1)
    assert verdict(TreeTokenId(1), flat, ChoiceRule(params, top_count=1), position=1).entropy == pytest.approx(np.log(16))
    flat[3:] = -np.inf
    assert verdict(TreeTokenId(1), flat, ChoiceRule(params, top_count=1), position=1).entropy == pytest.approx(np.log(3))


@pytest.mark.parametrize("impossible", [0, 20])
def test_greedy_top_tokens_have_softmax_log_probabilities(impossible: int) -> None:
    logits = LOGITS.copy()
    logits[:impossible] = -np.inf
    exact = logits.astype(np.float64) - np.log(np.exp(logits.astype(np.float64)).sum())
    found = verdict(TreeTokenId(1), logits, ChoiceRule(SamplingParams(), top_count=8), position=6)
    assert [best.token for best in found.top] == np.argsort(-exact)[:8].tolist()
    assert [best.log_prob for best in found.top] == pytest.approx(np.sort(exact)[::-1][:8].tolist(), abs=1e-5)
    possible = exact[exact > -np.inf]
    assert found.entropy == pytest.approx(-(np.exp(possible) * possible).sum(), abs=1e-5)


@pytest.mark.parametrize("params", [*RULES, SamplingParams(temperature=0.9, min_p=0.3, seed=5)])
def test_an_allowed_set_is_equivalent_to_masking_the_other_logits(params: SamplingParams) -> None:
    allowed = np.array([2, 3, 17, 40, 41, 49])
    impossible = np.full_like(LOGITS, -1e9)
    impossible[allowed] = LOGITS[allowed]
    rule = ChoiceRule(params, top_count=8)
    found = verdict(TreeTokenId(1), LOGITS, rule, position=6, history=HISTORY, allowed=allowed)
    expected = verdict(TreeTokenId(1), impossible, rule, position=6, history=HISTORY)
    assert {candidate.token for candidate in found.top} <= set(allowed.tolist())
    assert found.choice == found.top[0].token == expected.choice
    assert found.top[0].score == pytest.approx(expected.top[0].score, abs=1e-5)


def test_a_single_allowed_token_has_infinite_margin_and_zero_entropy() -> None:
    for params in RULES:
        found = verdict(
            TreeTokenId(1), LOGITS, ChoiceRule(params, top_count=8), position=6, history=HISTORY, allowed=np.array([7])
        )
        assert (found.choice, found.margin, found.entropy) == (7, np.inf, 0.0)


def test_frequency_and_presence_penalties_count_only_the_completion() -> None:
    params = SamplingParams(frequency_penalty=0.5, presence_penalty=0.25)
    rule = ChoiceRule(params, top_count=8, answer_at=2)
    expected = LOGITS.copy()
    expected[[4, 1, 5]] -= 0.75
    assert adjusted(LOGITS, HISTORY, params, 2) == pytest.approx(expected)
    assert adjusted(LOGITS, HISTORY, params)[1] == pytest.approx(LOGITS[1] - 1.25)
    found = verdict(TreeTokenId(1), LOGITS, rule, position=6, history=HISTORY)
    assert found.choice == int(np.argmax(expected))


def test_logit_bias_applies_and_ignores_ids_beyond_the_vocabulary() -> None:
    params = SamplingParams(logit_bias=((8, 100.0), (50, 100.0)))
    assert verdict(TreeTokenId(1), LOGITS, ChoiceRule(params), position=6).choice == 8


def test_min_p_keeps_tokens_relative_to_the_most_likely() -> None:
    shaped = np.log(np.array([0.5, 0.3, 0.15, 0.05]))
    assert kept_tokens(shaped, 0, 1.0, 0.3).tolist() == [0, 1, 2]
    assert kept_tokens(shaped, 0, 1.0, 1.0).tolist() == [0]
