"""Sampling from shortlists chooses the tokens that sorting and perturbing the whole vocabulary would."""

import numpy as np
import pytest

from dsd_core.speculation.sampling.coupling import RARE_NOISE, gumbel_noise, rare_noise
from dsd_core.speculation.sampling.sampling import SamplingParams, log_probs
from dsd_core.speculation.sampling.target import NO_HISTORY, ChoiceRule, verdict
from tests.core.speculation.sampling.reference import scores


def by_definition(logits, params):
    everything = log_probs(logits, params.temperature)
    order = np.argsort(-everything, kind="stable")
    if params.top_k:
        order = order[everything[order] >= everything[order[params.top_k - 1]]]
    if params.top_p < 1:
        share = np.exp(everything[order])
        order = order[np.cumsum(share) - share < params.top_p * share.sum()]
    kept = np.sort(order[np.exp(everything[order] - everything.max()) >= params.min_p])
    perturbed = everything[kept] + gumbel_noise(params.seed, 0, 5, kept)
    return kept, kept[np.argsort(-perturbed, kind="stable")[:8]]


@pytest.mark.parametrize("spread", [0.1, 3, 12])
def test_shortlist_sampling_matches_a_full_sort_for_the_same_seed(spread):
    rng = np.random.default_rng(0)
    for seed in range(100):
        logits = rng.normal(0, spread, rng.choice([50, 9000])).astype(np.float32)
        if seed % 3 == 0:
            logits = logits.round(1)
            logits[::7] = -np.inf
        params = SamplingParams(
            temperature=float(rng.choice([1e-9, 0.2, 0.7, 1, 5])),
            top_p=float(rng.choice([1e-9, 0.51, 0.903, 0.999999, 1])),
            top_k=int(rng.choice([0, 0, 40])),
            min_p=float(rng.choice([0, 0, 0.05])),
            seed=seed,
        )
        kept, best = by_definition(logits, params)
        found = scores(logits, NO_HISTORY, params, position=5)
        assert found.tokens.tolist() == kept.tolist(), params
        assert found.tokens[found.best(8)].tolist() == best.tolist(), params
        sampled = verdict(1, logits, ChoiceRule(params, top_count=8), position=5)
        assert [candidate.token for candidate in sampled.top] == best.tolist(), params
        assert verdict(1, logits, ChoiceRule(params), position=5).choice == best[0], params


@pytest.mark.parametrize(("spread", "temperature"), [(0.1, 1), (3, 0.7), (3, 1e9), (12, 1), (12, 1e-6), (3, 0), (12, 0)])
@pytest.mark.parametrize("is_masked", [False, True])
def test_statistics_from_a_shortlist_match_those_of_the_whole_vocabulary(spread, temperature, is_masked):
    rng = np.random.default_rng(1)
    logits = rng.normal(5, spread, 20_000).astype(np.float32)
    allowed = np.flatnonzero(rng.random(logits.size) < 0.5) if is_masked else None
    params = SamplingParams(temperature=temperature, seed=3)
    whole = scores(logits, NO_HISTORY, params, position=2, allowed=allowed)
    best = whole.best(4)
    found = verdict(1, logits, ChoiceRule(params, top_count=4), position=2, allowed=allowed)
    assert [candidate.token for candidate in found.top] == whole.tokens[best].tolist()
    assert [candidate.log_prob for candidate in found.top] == pytest.approx(whole.log_probs[best], abs=1e-5)
    assert [candidate.score for candidate in found.top] == pytest.approx(whole.scores[best], abs=1e-5)
    assert found.margin == pytest.approx(whole.scores[best[0]] - whole.scores[best[1]])
    assert found.entropy == pytest.approx(whole.entropy, abs=1e-4)


@pytest.mark.parametrize("seed", [0, 2**64 - 1])
def test_rare_noise_lists_every_token_whose_noise_exceeds_the_bound(seed):
    noise = gumbel_noise(seed, 1, 7, np.arange(40_000))
    tokens, values = rare_noise(seed, 1, 7, noise.size)
    assert values.tolist() == noise[tokens].tolist()
    assert np.delete(noise, tokens).max() < RARE_NOISE < values.min() + 0.01
