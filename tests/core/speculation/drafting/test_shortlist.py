"""A shortlist ranks tokens as the target's sampler does, without its work on the whole vocabulary."""

import numpy as np
import pytest

from dsd_core.speculation.drafting.belief import Sharpness
from dsd_core.speculation.drafting.shortlist import SHORTLIST_TOKENS, shortlist
from dsd_core.speculation.sampling.coupling import gumbel_noise
from dsd_core.speculation.sampling.sampling import SamplingParams
from tests.core.speculation.sampling.reference import scores

VOCABULARY = 20_000
HISTORY = np.array([3, 17, 17, 400])
SAMPLINGS = {
    "greedy": SamplingParams(),
    "cold": SamplingParams(temperature=1e-9, seed=1),
    "plain": SamplingParams(temperature=1.0, seed=2),
    "hot": SamplingParams(temperature=3.0, seed=3),
    "qwen": SamplingParams(temperature=0.7, top_k=20, top_p=0.8, presence_penalty=1.5, seed=4),
    "biased": SamplingParams(temperature=1.0, min_p=0.05, repetition_penalty=1.3, logit_bias=((9, 20.0),), seed=5),
}


def logits_of(seed, spread=6.0):
    return (spread * np.random.default_rng(seed).standard_normal(VOCABULARY)).astype(np.float32)


@pytest.mark.parametrize("params", SAMPLINGS.values(), ids=SAMPLINGS)
def test_candidates_and_confidences_match_those_from_the_whole_vocabulary(params):
    for position in range(8):
        logits, where = logits_of(position), {"position": position, "choice_index": 2, "answer_at": 1}
        whole = Sharpness().believe(scores(logits, HISTORY, params, **where), params.temperature).candidates(4)
        short = Sharpness().believe(shortlist(logits, params, history=HISTORY, **where), params.temperature).candidates(4)
        assert [each.token for each in short] == [each.token for each in whole]
        assert [each.confidence for each in short] == pytest.approx([each.confidence for each in whole], abs=0.02)


def test_a_flat_distribution_is_sampled_beyond_its_likeliest_tokens():
    params, ranks = SAMPLINGS["plain"], []
    for position in range(20):
        logits = logits_of(position, spread=1.5)
        choice = shortlist(logits, params, position=position, history=HISTORY).tokens[0]
        assert choice == scores(logits, HISTORY, params, position=position).best(1)[0]
        ranks.append(np.count_nonzero(logits > logits[choice]))
    assert max(ranks) > 10 * SHORTLIST_TOKENS


def test_noise_is_computed_for_a_small_part_of_the_vocabulary(monkeypatch):
    sizes = []

    def counted(*arguments):
        sizes.append(arguments[-1].size)
        return gumbel_noise(*arguments)

    monkeypatch.setattr("dsd_core.speculation.drafting.shortlist.gumbel_noise", counted)
    assert shortlist(logits_of(0), SAMPLINGS["plain"], position=0, history=HISTORY).tokens.size == SHORTLIST_TOKENS
    assert sum(sizes) < VOCABULARY / 10


@pytest.mark.parametrize("params", [SAMPLINGS["greedy"], SAMPLINGS["qwen"]], ids=["greedy", "sampled"])
@pytest.mark.parametrize("value", [np.nan, np.inf])
def test_broken_logits_give_an_empty_shortlist(params, value):
    logits = logits_of(0)
    logits[123] = value
    assert shortlist(logits, params, position=0, history=HISTORY).tokens.size == 0


@pytest.mark.parametrize("temperature", [0.0, 1.0, 1e300])
def test_impossible_tokens_are_left_out(temperature):
    logits = np.array([-np.inf, 1.0, -np.inf, 0.0], np.float32)
    best = shortlist(logits, SamplingParams(temperature=temperature, seed=0), position=0, history=HISTORY)
    assert sorted(best.tokens) == [1, 3]
