"""Penalties, temperature and truncation, compared with transformers."""

import math
import re

import numpy as np
import pytest

from dsd_core.errors import UsageError
from dsd_core.speculation.prefix import common_prefix
from dsd_core.speculation.sampling.filters import kept_tokens
from dsd_core.speculation.sampling.history import History
from dsd_core.speculation.sampling.sampling import SamplingParams, adjusted, log_probs, penalised

VOCABULARY = 50


def logits(seed: int, *, ties: bool = False, scale: float = 3.0) -> np.ndarray:
    drawn = np.random.default_rng(seed).normal(scale=scale, size=VOCABULARY).astype(np.float32)
    return np.round(drawn) if ties else drawn


def reference():
    """transformers' own processors, imported late: torch takes a second."""
    return pytest.importorskip("transformers.generation.logits_process"), pytest.importorskip("torch")


@pytest.mark.parametrize("seed", range(5))
@pytest.mark.parametrize("penalty", [0.5, 1.0, 1.1, 7.0])
def test_the_repetition_penalty_matches_transformers(seed: int, penalty: float) -> None:
    processors, torch = reference()
    raw = logits(seed)
    raw[:3] = (0.0, -0.0, 1e30)
    history = np.random.default_rng(seed).integers(0, VOCABULARY, size=[0, 1, 9, 200, 60][seed])
    ours = penalised(raw.copy(), history, penalty)
    if history.size:
        theirs = processors.RepetitionPenaltyLogitsProcessor(penalty)(torch.tensor(history)[None], torch.tensor(raw)[None])
        np.testing.assert_allclose(ours, theirs[0].numpy(), rtol=2e-7)
    else:
        np.testing.assert_array_equal(ours, raw)


def test_the_penalty_does_not_modify_its_input() -> None:
    raw = logits(0)
    before = raw.copy()
    penalised(raw, np.arange(10), 2.0)
    np.testing.assert_array_equal(raw, before)


@pytest.mark.parametrize("temperature", [0.01, 0.7, 1.0, 2.5, 100.0])
@pytest.mark.parametrize("scale", [0.0, 1.0, 30.0])
def test_temperature_scaling_matches_transformers(temperature: float, scale: float) -> None:
    processors, torch = reference()
    raw = logits(1, scale=scale)
    theirs = processors.TemperatureLogitsWarper(temperature)(None, torch.tensor(raw).double()[None]).log_softmax(-1)[0]
    np.testing.assert_allclose(log_probs(raw, temperature), theirs.numpy(), rtol=1e-9, atol=1e-12)


def test_temperature_zero_scores_the_unscaled_distribution() -> None:
    np.testing.assert_array_equal(log_probs(logits(1), 0.0), log_probs(logits(1), 1.0))


@pytest.mark.parametrize("temperature", [5e-324, 1e-308, 1e-100])
def test_a_tiny_temperature_gives_finite_log_probabilities(temperature: float) -> None:
    raw = logits(0, scale=1e4)
    shaped = log_probs(raw, temperature)
    assert shaped.argmax() == raw.argmax()
    assert shaped.max() == 0.0
    assert np.isfinite(shaped).all()


def test_extreme_logits_do_not_overflow_the_softmax() -> None:
    raw = np.array([3e38, 3e38, -3e38, 0.0], dtype=np.float32)
    np.testing.assert_allclose(np.exp(log_probs(raw, 1.0)), [0.5, 0.5, 0, 0])


@pytest.mark.parametrize("ties", [False, True])
@pytest.mark.parametrize("top_k", [0, 1, 2, 7, VOCABULARY - 1, VOCABULARY, VOCABULARY + 1])
def test_top_k_matches_transformers(top_k: int, ties: bool) -> None:
    processors, torch = reference()
    for seed in range(10):
        shaped = log_probs(logits(seed, ties=ties), 0.8)
        ours = kept_tokens(shaped, top_k, 1.0)
        theirs = torch.tensor(shaped)[None]
        if top_k:
            theirs = processors.TopKLogitsWarper(top_k)(None, theirs)
        assert ours.tolist() == torch.nonzero(theirs[0].isfinite())[:, 0].tolist()


@pytest.mark.parametrize("top_k", [0, 7])
@pytest.mark.parametrize("top_p", [1e-6, 0.1, 0.5, 0.9, 0.97, 0.999999])
def test_top_p_matches_transformers(top_p: float, top_k: int) -> None:
    processors, torch = reference()
    for seed in range(20):
        shaped = log_probs(logits(seed), 1.2)
        theirs = torch.tensor(shaped)[None]
        if top_k:
            theirs = processors.TopKLogitsWarper(top_k)(None, theirs)
        theirs = processors.TopPLogitsWarper(top_p)(None, theirs)
        assert kept_tokens(shaped, top_k, top_p).tolist() == torch.nonzero(theirs[0].isfinite())[:, 0].tolist()


@pytest.mark.parametrize("top_p", [0.1, 0.5, 0.9])
def test_top_p_keeps_the_lowest_ids_among_tied_tokens(top_p: float) -> None:
    """transformers sorts ties arbitrarily, so only the number and probabilities of the kept tokens are compared with it."""
    processors, torch = reference()
    for seed in range(20):
        shaped = log_probs(logits(seed, ties=True), 1.0)
        ours = kept_tokens(shaped, 0, top_p)
        theirs = processors.TopPLogitsWarper(top_p)(None, torch.tensor(shaped)[None])[0]
        kept = theirs[theirs.isfinite()].numpy()
        np.testing.assert_array_equal(np.sort(shaped[ours]), np.sort(kept))
        border = shaped[ours].min()
        tied = np.flatnonzero(shaped == border)
        assert [token for token in ours.tolist() if shaped[token] == border] == tied[: (shaped[ours] == border).sum()].tolist()


def test_top_p_stops_at_an_exact_sum_and_top_k_keeps_all_ties() -> None:
    shaped = np.log(np.full(4, 0.25))
    assert kept_tokens(shaped, 0, 0.5).tolist() == [0, 1]
    assert kept_tokens(shaped, 0, 0.51).tolist() == [0, 1, 2]
    assert kept_tokens(shaped, 2, 1.0).tolist() == [0, 1, 2, 3], "ties at the border of top-k all stay"


def test_truncation_always_keeps_one_token() -> None:
    assert kept_tokens(log_probs(logits(0), 1.0), 1, 1e-12).tolist() == [int(np.argmax(logits(0)))]


@pytest.mark.parametrize(
    ("name", "values"),
    [
        ("temperature", [-0.1, math.nan, math.inf, -math.inf]),
        ("top_p", [0.0, -1.0, 1.0001, math.nan]),
        ("top_k", [-1]),
        ("repetition_penalty", [0.0, -1.0, 1e-300, 1e300, math.inf, math.nan]),
        ("seed", [-1, 2**64]),
    ],
)
def test_invalid_sampling_parameters_are_refused_by_name(name: str, values: list[float]) -> None:
    for value in values:
        with pytest.raises(UsageError, match=re.escape(f"{name.replace('_', '-')} is {value}; it must be ")):
            SamplingParams(**{name: value})


def test_boundary_values_of_sampling_parameters_are_accepted() -> None:
    SamplingParams(temperature=0.0, top_p=1.0, top_k=0, repetition_penalty=0.01, seed=0)
    SamplingParams(temperature=5.0, top_p=1e-9, top_k=10**6, repetition_penalty=50.0, seed=2**64 - 1)


@pytest.mark.parametrize(("window", "expected"), [(1, [8, 8, 2.5, 8]), (3, [8, 1.5, 2.5, 8]), (9999, [-2996.5, 1.5, 2.5, 8])])
def test_every_penalty_covers_the_window_including_the_prompt(window: int, expected: list[float]) -> None:
    params = SamplingParams(repetition_penalty=2, frequency_penalty=1, presence_penalty=0.5, penalty_window=window)
    tokens = np.array([0] * 3000 + [1, 1, 2])
    for history in (tokens, History().continued(0, tokens)):
        assert adjusted(np.full(4, 8, np.float32), history, params, answer_at=len(tokens)).tolist() == expected


def test_a_history_equals_a_list_after_any_rollbacks():
    chance, history, tokens = np.random.default_rng(0), History(), []
    for _ in range(60):
        kept = max(0, len(tokens) - int(chance.choice([0, 3, 300])))
        added = chance.integers(0, 9000, chance.choice([1, 900])).tolist()
        earlier, earlier_tokens = history, tokens
        history, tokens = history.continued(kept, added), tokens[:kept] + added
        start = int(chance.integers(0, kept + 1))
        assert history.since(start)[:].tolist() == tokens[start:]
        assert set(history.seen().tolist()) == set(tokens)
        assert history.since(start).common_prefix(earlier.since(start)) == common_prefix(tokens, earlier_tokens) - start
