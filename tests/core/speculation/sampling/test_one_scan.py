"""Sampling with one scan of the logits gives the verdicts and drafts of the general sampler, or leaves the row to it."""

import numpy as np
import pytest

from dsd_core.speculation.drafting.shortlist import scanned_shortlist, shortlist
from dsd_core.speculation.sampling.coupling import gumbel_noise
from dsd_core.speculation.sampling.one_scan import scanned_verdict
from dsd_core.speculation.sampling.sampling import SamplingParams
from dsd_core.speculation.sampling.target import NO_HISTORY, ChoiceRule, verdict
from dsd_core.speculation.sampling.token_mask import MaskedLogits
from dsd_engine.model.sampler import Sampler
from tests.scale import count

pytestmark = pytest.mark.scaled("core")

GREEDY, QWEN = SamplingParams(), SamplingParams(1.0, 0.95, 20, seed=1)
CASES = 100


def random_logits(rng):
    """Return a row of any length, often with ties, with ruled-out tokens, or with its best tokens at the very end."""
    size = int(rng.choice([rng.integers(1, 4000), rng.integers(4000, 30_000), 128 * rng.integers(30, 200)]))
    logits = rng.normal(rng.choice([0, -40, 1000]), rng.choice([0.1, 3, 12]), size).astype(np.float32)
    if rng.random() < 0.3:
        logits[-rng.integers(1, 200) :] += 2 * logits.std()
    if rng.random() < 0.4:
        logits = logits.round(rng.integers(0, 2))
    if rng.random() < 0.3:
        logits[1:][rng.random(size - 1) < rng.choice([0.5, 0.999])] = -np.inf
    return logits


def random_rule(rng):
    params = SamplingParams(
        temperature=float(rng.choice([0, 0, 1e-9, 0.2, 0.7, 1, 1, 5, 1e40])),
        top_p=float(rng.choice([1e-9, 0.5, 0.95, 0.95, 0.999999, 1])),
        top_k=int(rng.choice([1, 2, 20, 20, 64])),
        min_p=float(rng.choice([0, 0, 0, 0.05, 1])),
        seed=int(rng.integers(2**63)),
    )
    return ChoiceRule(params, choice_index=int(rng.integers(2)), top_count=int(rng.choice([0, 0, 1, 8])))


def general_verdict(logits, rule, position, mask):
    if mask is None:
        return verdict(1, logits, rule, position=position)
    with MaskedLogits(logits, mask) as (masked, allowed):
        return verdict(1, masked, rule, position=position, allowed=allowed)


def numbers_of(found):
    return [found.margin, found.entropy or 0, *(value for each in found.top for value in (each.log_prob, each.score))]


@pytest.mark.parametrize("seed", range(count(3, 200)))
def test_a_scanned_verdict_is_the_general_one(seed):
    rng, scanned = np.random.default_rng(seed), 0
    for position in range(CASES):
        logits, rule = random_logits(rng), random_rule(rng)
        allowed = rng.choice([1, 1, 0.95, 0.5])
        mask = None if allowed == 1 else np.packbits(rng.random(logits.size) < allowed, bitorder="little")
        if (found := scanned_verdict(1, logits, rule, position, mask)) is None:
            continue
        expected = general_verdict(logits, rule, position, mask)
        assert found.choice == expected.choice, rule
        assert (found.entropy is None) == (expected.entropy is None)
        assert [each.token for each in found.top] == [each.token for each in expected.top], rule
        assert numbers_of(found) == pytest.approx(numbers_of(expected), rel=1e-9, abs=1e-9), rule
        scanned += 1
    assert scanned > CASES / 4


@pytest.mark.parametrize("seed", range(count(3, 200)))
def test_scanned_drafts_are_the_general_shortlist(seed):
    rng, scanned = np.random.default_rng(seed), 0
    for position in range(CASES):
        logits, rule = random_logits(rng), random_rule(rng)
        ids = 3 * np.arange(logits.size) if rng.random() < 0.5 else None
        if not (found := scanned_shortlist(logits, rule, position, 32, ids)):
            continue
        place = {"position": position, "choice_index": rule.choice_index}
        expected = shortlist(logits, rule.params, history=NO_HISTORY, ids=ids, count=32, **place)
        assert [token for _, token in found] == expected.tokens.tolist(), rule
        leads = [score - found[0][0] for score, _ in found]
        assert leads == pytest.approx(expected.scores[0] - expected.scores, rel=1e-6, abs=1e-4), rule  # of float32
        scanned += 1
    assert scanned > CASES / 4


@pytest.mark.parametrize("params", [GREEDY, QWEN])
@pytest.mark.parametrize("size", [49_152, 50_257, 248_320])
def test_the_usual_settings_take_one_scan_in_free_text(params, size):
    logits = np.random.default_rng(0).normal(0, 3, size).astype(np.float32)
    mask = np.packbits(logits < logits.max(), bitorder="little")
    checked = []
    found = Sampler(ChoiceRule(params)).sample(1, logits, 7, NO_HISTORY, mask, checked.append)
    assert found.choice == general_verdict(logits, ChoiceRule(params), 7, mask).choice
    assert not checked
    assert scanned_shortlist(logits, ChoiceRule(params), 7, 128)


@pytest.mark.parametrize("params", [GREEDY, QWEN])
@pytest.mark.parametrize("value", [np.nan, np.inf, 1e31])
@pytest.mark.parametrize("token", [0, 12_345, 20_000])
def test_a_broken_logit_reaches_the_range_check_even_if_it_is_banned(params, value, token):
    logits = np.random.default_rng(0).normal(0, 3, 20_001).astype(np.float32)
    logits[token] = value
    mask, checked = np.packbits(np.arange(logits.size) != token, bitorder="little"), []
    Sampler(ChoiceRule(params)).sample(1, logits, 7, NO_HISTORY, mask, checked.append)
    assert len(checked) == 1
    assert not scanned_shortlist(logits, ChoiceRule(params), 7, 128)


def test_a_choice_that_rounding_could_decide_is_left_to_the_general_sampler():
    logits = np.random.default_rng(0).normal(-30, 1, 20_000).astype(np.float32)
    logits[[5, 9]] = -gumbel_noise(1, 0, 7, np.array([5, 9]))
    assert scanned_verdict(1, logits, ChoiceRule(SamplingParams(1.0, top_k=2, seed=1)), 7, None) is None
    logits[[5, 9]] = 0
    assert scanned_verdict(1, logits, ChoiceRule(SamplingParams(1.0, 0.5, 2, seed=1)), 7, None) is None


@pytest.mark.parametrize(
    "settings",
    [{"top_k": 0}, {"top_k": 65}, {"presence_penalty": 1.5}, {"repetition_penalty": 1.1}, {"logit_bias": ((3, 9.0),)}],
)
def test_other_settings_keep_the_general_sampler(settings):
    logits = np.random.default_rng(0).normal(0, 3, 20_000).astype(np.float32)
    rule = ChoiceRule(SamplingParams(**{"temperature": 1.0, "top_k": 20, "seed": 1, **settings}))
    assert scanned_verdict(1, logits, rule, 7, None) is None
    assert not scanned_shortlist(logits, rule, 7, 128)
