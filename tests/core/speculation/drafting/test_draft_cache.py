"""Drafting from the draft cache: the target's earlier top tokens, and copies from earlier text."""

from collections.abc import Sequence

import numpy as np
import pytest

from dsd_core.speculation.drafting.contexts import Candidates, Contexts
from dsd_core.speculation.drafting.draft_cache import DraftCache, DraftCacheMerger, DraftCacheView
from dsd_core.speculation.drafting.guessers import NgramGuesser
from dsd_core.speculation.drafting.successors import Successors
from dsd_core.speculation.events import DraftedToken
from dsd_core.speculation.frames import Candidate, Verdict
from dsd_core.speculation.ids import TokenId, TreeTokenId
from dsd_core.speculation.sampling.coupling import gumbel_noise, noise
from dsd_core.speculation.sampling.sampling import SamplingParams
from dsd_core.speculation.sampling.target import ChoiceRule
from dsd_core.speculation.tree import TokenTree

GREEDY = ChoiceRule(SamplingParams())


def text(*tokens: int) -> tuple[TokenId, ...]:
    return tuple(map(TokenId, tokens))


def tree_of(*tokens: int) -> TokenTree:
    tree = TokenTree()
    for token in text(*tokens):
        tree.commit(tree.add(tree.tip.id, token))
    return tree


def verdict(*best: tuple[int, float]) -> Verdict:
    top = tuple(Candidate(TokenId(token), log_prob, log_prob) for token, log_prob in best)
    return Verdict(TreeTokenId(1), top[0].token if top else TokenId(0), 1.0, top)


def looked_up_in(cache: DraftCache, *tokens: int, rule: ChoiceRule = GREEDY) -> Candidates:
    view, tree = DraftCacheView(cache, rule), tree_of(*tokens)
    view.read(tree.tokens)
    return view.after(tree, tree.tip)


def tokens(candidates: Candidates) -> list[int]:
    return [candidate.token for candidate in candidates]


def taught(*best: tuple[int, float], after: Sequence[int] = (5, 6), rule: ChoiceRule = GREEDY) -> DraftCache:
    cache, tree = DraftCache(), tree_of(*after)
    view = DraftCacheView(cache, rule)
    view.learn(tree, tree.tip, verdict(*best))
    view.settle()
    return cache


def test_the_targets_cached_top_tokens_are_drafted_in_order() -> None:
    candidates = looked_up_in(taught((7, -0.2), (8, -2.0), (9, -3.0)), 1, 5, 6)
    assert tokens(candidates) == [7, 8, 9]
    assert 0.1 < candidates[0].confidence < sum(candidate.confidence for candidate in candidates) < 1


def test_a_one_token_match_is_less_confident_than_a_two_token_match() -> None:
    cache = taught((7, -0.2))
    assert looked_up_in(cache, 1, 2, 6)[0].confidence < looked_up_in(cache, 1, 5, 6)[0].confidence


def test_a_new_verdict_replaces_the_cached_successors() -> None:
    cache, tree = taught((7, -0.2)), tree_of(5, 6)
    view = DraftCacheView(cache, GREEDY)
    view.learn(tree, tree.tip, verdict((8, -0.1)))
    view.settle()
    assert tokens(looked_up_in(cache, 5, 6)) == [8]


def test_a_verdict_without_top_tokens_is_not_cached() -> None:
    assert looked_up_in(taught(), 5, 6) == ()


def test_the_oldest_successors_are_evicted() -> None:
    successors = Successors(most=20)
    for token in range(1000):
        successors.learn(TokenId(token), TokenId(token + 1), [(TokenId(3), -0.1)])
    assert len(successors) == 20
    assert successors.after(TokenId(999), TokenId(1000))
    assert not successors.after(TokenId(1), TokenId(2))


def test_a_layered_cache_reads_its_base_and_never_writes_to_it() -> None:
    beneath = Successors()
    beneath.learn(TokenId(5), TokenId(6), [(TokenId(7), -0.1)])
    own = Successors(beneath=beneath)
    assert tokens(looked_up_in(DraftCache(own), 5, 6)) == [7]
    own.learn(TokenId(5), TokenId(6), [(TokenId(8), -0.1)])
    assert own.after(TokenId(5), TokenId(6))["pair"][0][0] == 8
    assert beneath.after(TokenId(5), TokenId(6))["pair"][0][0] == 7


def test_a_text_that_repeats_is_copied() -> None:
    assert tokens(looked_up_in(DraftCache(), 1, 2, 3, 4, 9, 1, 2, 3)) == [4]


def test_an_earlier_text_of_the_caller_is_copied() -> None:
    cache = DraftCache()
    DraftCacheView(cache, GREEDY).end(text(1, 2, 3, 4, 5))
    assert tokens(looked_up_in(cache, 9, 1, 2, 3)) == [4]


def test_a_copy_continues_after_its_own_draft() -> None:
    view, tree = DraftCacheView(DraftCache(), GREEDY), tree_of(1, 2, 3, 4, 5, 9, 1, 2, 3)
    view.read(tree.tokens)
    draft = tree.add(tree.tip.id, view.after(tree, tree.tip)[0].token)
    assert tokens(view.after(tree, draft)) == [5]


def test_accepted_copies_raise_the_confidence_of_later_ones() -> None:
    cache = DraftCache()
    first = looked_up_in(cache, 1, 2, 3, 4, 9, 3)[0].confidence
    for _ in range(20):
        view, tree = DraftCacheView(cache, GREEDY), tree_of(1, 2, 3, 4, 9, 3)
        view.read(tree.tokens)
        view.after(tree, tree.tip)
        view.decide(tree.tip, TokenId(4))
        view.settle()
    assert looked_up_in(cache, 1, 2, 3, 4, 9, 3)[0].confidence > first + 0.2


def test_successors_are_cached_as_at_temperature_one() -> None:
    warm = ChoiceRule(SamplingParams(temperature=0.5, seed=3))
    chances = np.array([0.6, 0.3, 0.1])
    shaped = chances**2 / (chances**2).sum()
    cache = taught(*zip((7, 8, 9), np.log(shaped).tolist(), strict=True), rule=warm)
    cached = cache.successors.after(TokenId(5), TokenId(6))["pair"]
    assert np.exp([log_prob for _, log_prob in cached]) == pytest.approx(chances, abs=1e-2)


@pytest.mark.parametrize("temperature", [0.5, 1000.0])
def test_equally_likely_candidates_are_ranked_by_the_samplers_noise(temperature: float) -> None:
    rule, successors = ChoiceRule(SamplingParams(temperature=temperature, seed=3)), np.array([7, 8, 9])
    ranked = tokens(looked_up_in(taught((7, -1.2), (8, -1.2), (9, -1.2)), 1, 5, 6, rule=rule))
    by_noise = successors[np.argsort(-gumbel_noise(3, 0, 3, successors))].tolist()
    assert ranked == by_noise[: len(ranked)]
    assert ranked


def test_a_single_token_of_the_prompt_is_a_match() -> None:
    """Prompt tokens get no verdicts, so a new client can only learn a word's second token from the prompt itself."""
    assert tokens(looked_up_in(DraftCache(), 1, 2, 3, 9, 2)) == [3]


def test_the_prompt_outranks_the_bundled_cache() -> None:
    bundled = Successors()
    bundled.put(None, TokenId(2), [(TokenId(7), -0.7)])
    assert tokens(looked_up_in(DraftCache(Successors(beneath=bundled)), 1, 2, 3, 9, 2)) == [3, 7]


def test_a_successor_that_occurs_in_the_text_is_likelier() -> None:
    assert tokens(looked_up_in(taught((7, -0.9), (8, -1.1)), 8, 1, 5, 6)) == [8, 7]


def test_a_new_client_drafts_everything_that_ngram_lookup_does() -> None:
    chance = np.random.default_rng(0)
    for _ in range(50):
        prompt = text(*chance.integers(1, 7, size=30).tolist())
        (looked_up,) = NgramGuesser().guess(Contexts(prompt, ((),)), 1)
        assert set(tokens(looked_up)) <= set(tokens(looked_up_in(DraftCache(), *prompt)))


def test_a_short_loop_is_drafted_beyond_the_end_of_the_text() -> None:
    view, tree = DraftCacheView(DraftCache(), GREEDY), tree_of(*(1, 2, 3) * 8)
    view.read(tree.tokens)
    drafts = [tree.tip]
    for _ in range(9):
        drafts.append(tree.add(drafts[-1].id, view.after(tree, drafts[-1])[0].token))
    assert [draft.token for draft in drafts[1:]] == [1, 2, 3] * 3


def test_the_merger_adds_a_cached_successor_behind_a_long_branch() -> None:
    merger, contexts = DraftCacheMerger(taught((7, -0.2), (8, -2.0)), GREEDY), Contexts.after(*text(5, 6))
    run = (DraftedToken(TokenId(7), 0.01), DraftedToken(TokenId(1), 0.5))
    [(first, second)] = merger.added(contexts, ((run,),), 4)
    assert (first, tokens(second)) == (run, [8])
    [alone] = merger.added(contexts, ((),), 4)
    assert [tokens(branch) for branch in alone] == [[7], [8]]


def test_per_token_noise_matches_the_vectorised_noise() -> None:
    lucky = noise(2**63 + 5, 3, 1000)
    expected = gumbel_noise(2**63 + 5, 3, 1000, np.arange(50))
    assert [lucky(TokenId(token)) for token in range(50)] == pytest.approx(expected.tolist())
