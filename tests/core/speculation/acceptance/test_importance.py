"""Token importance: each of the three signals alone, and key tokens."""

import math

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from dsd_core.speculation.acceptance.importance import CLASSES_UNKNOWN, KeyTokens, SemanticImportance
from dsd_core.speculation.acceptance.protocols import VerifiedDraft
from dsd_core.speculation.frames import Candidate, Verdict
from dsd_core.speculation.ids import TokenId, TreeTokenId

A, B, C = TokenId(1), TokenId(2), TokenId(3)


def says(probs: dict[TokenId, float], entropy: float | None = None) -> Verdict:
    top = tuple(Candidate(token, math.log(share), math.log(share)) for token, share in probs.items())
    own = -sum(share * math.log(share) for share in probs.values())
    return Verdict(TreeTokenId(1), top[0].token, 0.1, top, own if entropy is None else entropy)


def importance(verdict, draft, beliefs, key_tokens):
    return SemanticImportance(key_tokens)(VerifiedDraft.of(draft, verdict, beliefs))


def only(token: TokenId) -> KeyTokens:
    return KeyTokens(always=frozenset({token}))


def test_a_key_token_has_full_importance_as_draft_or_as_target() -> None:
    torn = says({A: 0.5, B: 0.5})
    assert importance(torn, B, {B: 0.5, A: 0.5}, only(A)) == 1
    assert importance(torn, B, {B: 0.5, A: 0.5}, only(B)) == 1
    assert importance(torn, B, {B: 0.5, A: 0.5}, only(C)) < 0.1


def test_a_quantifier_has_full_importance_against_a_quantifier_and_half_against_a_word() -> None:
    torn, beliefs = says({A: 0.5, B: 0.5}), {B: 0.5, A: 0.5}
    assert importance(torn, B, beliefs, KeyTokens(quantifiers=frozenset({A, B}))) == 1
    for quantifier in (A, B):
        assert importance(torn, B, beliefs, KeyTokens(quantifiers=frozenset({quantifier}))) == pytest.approx(0.5)


def test_importance_is_zero_if_drafter_and_target_are_equally_undecided() -> None:
    assert importance(says({A: 0.5, B: 0.5}), B, {B: 0.5, A: 0.5}, CLASSES_UNKNOWN) == pytest.approx(0)


def test_importance_rises_with_the_targets_confidence() -> None:
    beliefs = {B: 0.5, A: 0.5}
    rising = [importance(says({A: share, B: 1 - share}), B, beliefs, CLASSES_UNKNOWN) for share in (0.5, 0.7, 0.9, 0.99)]
    assert rising == sorted(rising)
    assert rising[-1] > 0.75


def test_importance_rises_as_the_drafters_confidence_falls() -> None:
    torn = says({A: 0.5, B: 0.5})
    rising = [importance(torn, B, {B: share, C: 1 - share}, CLASSES_UNKNOWN) for share in (0.5, 0.3, 0.1)]
    assert rising == sorted(rising)
    assert rising[0] < rising[-1]


def test_a_confidently_wrong_draft_has_high_importance() -> None:
    assert importance(says({A: 0.9, B: 0.1}), B, {B: 1.0}, CLASSES_UNKNOWN) > 0.8


def test_one_signal_alone_gives_high_importance() -> None:
    """Drafter and target are both undecided, but between different tokens."""
    assert importance(says({A: 0.5, B: 0.5}), B, {B: 0.1, C: 0.9}, CLASSES_UNKNOWN) == pytest.approx(0.9)


@pytest.mark.parametrize("probability", [0.3, 0.03, 0.003])
def test_models_that_agree_under_the_noise_do_not_disagree_about_an_unlikely_token(probability: float) -> None:
    """The noise has lifted two equally likely tokens to a near tie, far above all others."""
    top = Candidate(A, math.log(probability), 6.0), Candidate(B, math.log(probability), 5.99)
    torn = Verdict(TreeTokenId(1), A, 0.01, top, 3.0)
    assert importance(torn, B, {B: 0.5, A: 0.49}, CLASSES_UNKNOWN) < 0.01


def test_a_likely_token_that_the_noise_has_lowered_counts_as_disagreement() -> None:
    top = Candidate(A, math.log(0.5), 3.0), Candidate(B, math.log(0.5), 0.0)
    assert importance(Verdict(TreeTokenId(1), A, 3.0, top, math.log(2)), B, {B: 0.5}, CLASSES_UNKNOWN) > 0.9


def test_without_noise_a_draft_is_compared_with_its_probability_among_all_tokens() -> None:
    assert importance(says({A: 0.1, B: 0.1}, entropy=3.0), B, {B: 0.5}, CLASSES_UNKNOWN) == pytest.approx(0.8)


@given(st.integers(0, 2**32), st.integers(1, 8), st.booleans())
def test_importance_lies_between_0_and_1(seed: int, size: int, complete: bool) -> None:
    rng = np.random.default_rng(seed)
    probs = np.sort(rng.dirichlet(np.ones(size + (not complete))))[::-1][:size]
    beliefs = dict(zip(map(TokenId, range(4)), rng.dirichlet(np.ones(5))[:4].tolist(), strict=True))
    verdict = says({TokenId(index): max(float(share), 1e-12) for index, share in enumerate(probs)})
    assert 0 <= importance(verdict, TokenId(3), beliefs, CLASSES_UNKNOWN) <= 1
