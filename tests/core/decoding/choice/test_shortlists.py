"""Sampling from shortlists chooses the tokens that sorting and perturbing the whole vocabulary would."""

import numpy as np
import pytest

from dsd_core.decoding.choice.coupling import gumbel_noise, scores
from dsd_core.decoding.choice.sampling import SamplingParams, log_probs
from dsd_core.decoding.choice.target import NO_HISTORY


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
def test_a_seed_keeps_its_tokens(spread):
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
        found = scores(logits, NO_HISTORY, params, position=5, count=8)
        assert found.tokens.tolist() == kept.tolist(), params
        assert found.tokens[found.best(8)].tolist() == best.tolist(), params
