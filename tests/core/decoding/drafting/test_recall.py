"""Drafts from what verdicts said, and from what was read."""

from collections.abc import Sequence
from typing import Any

import numpy as np
import pytest

from dsd_core.decoding.choice.coupling import gumbel_noise, noise
from dsd_core.decoding.choice.sampling import SamplingParams
from dsd_core.decoding.choice.target import ChoiceRule
from dsd_core.decoding.drafting.contexts import Candidates
from dsd_core.decoding.drafting.read_text import LookupIndex
from dsd_core.decoding.drafting.recall import DraftCache, Recall
from dsd_core.decoding.drafting.successors import PAIR, Successors
from dsd_core.decoding.frames import Candidate, Verdict
from dsd_core.decoding.ids import TokenId, TreeTokenId
from dsd_core.decoding.tree import TokenTree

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


def recalled(memory: DraftCache, *tokens: int, rule: ChoiceRule = GREEDY) -> Candidates:
    recall, tree = Recall(memory, rule, 64), tree_of(*tokens)
    recall.read(tree.tokens, 0)
    return recall.after(tree, tree.tip)


def tokens(candidates: Candidates) -> list[int]:
    return [candidate.token for candidate in candidates]


def taught(*best: tuple[int, float], after: Sequence[int] = (5, 6), rule: ChoiceRule = GREEDY) -> DraftCache:
    memory, tree = DraftCache(), tree_of(*after)
    Recall(memory, rule, 64).learn(tree, tree.tip, verdict(*best))
    return memory


def believed(chance: Any) -> Any:
    """Of what was that likely when it was learnt, after the same two tokens."""
    share, power = PAIR
    return share * chance**power


def test_what_the_target_thought_best_is_drafted_in_its_order() -> None:
    candidates = recalled(taught((7, -0.2), (8, -2.0), (9, -3.0)), 1, 5, 6)
    assert tokens(candidates) == [7, 8, 9]
    assert candidates[0].confidence == pytest.approx(believed(np.exp(-0.2)), abs=1e-3)


def test_another_token_before_the_last_makes_it_less_sure() -> None:
    memory = taught((7, -0.2))
    assert recalled(memory, 1, 2, 6)[0].confidence < recalled(memory, 1, 5, 6)[0].confidence


def test_the_newest_thought_takes_the_place_of_the_one_before() -> None:
    memory, tree = taught((7, -0.2)), tree_of(5, 6)
    Recall(memory, GREEDY, 64).learn(tree, tree.tip, verdict((8, -0.1)))
    assert tokens(recalled(memory, 5, 6)) == [8]


def test_a_verdict_without_the_best_tokens_teaches_nothing() -> None:
    assert recalled(taught(), 5, 6) == ()


def test_what_was_learnt_longest_ago_makes_room() -> None:
    successors = Successors(most=20)
    for token in range(1000):
        successors.learn(TokenId(token), TokenId(token + 1), [(TokenId(3), -0.1)])
    assert len(successors) == 20
    assert successors.after(TokenId(999), TokenId(1000))
    assert not successors.after(TokenId(1), TokenId(2))


def test_a_memory_begins_with_what_lies_beneath_and_leaves_it_alone() -> None:
    beneath = Successors()
    beneath.learn(TokenId(5), TokenId(6), [(TokenId(7), -0.1)])
    own = Successors(beneath=beneath)
    assert own.after(TokenId(5), TokenId(6))[0][0] == 7
    own.learn(TokenId(5), TokenId(6), [(TokenId(8), -0.1)])
    assert own.after(TokenId(5), TokenId(6))[0][0] == 8
    assert beneath.after(TokenId(5), TokenId(6))[0][0] == 7


def test_a_text_that_repeats_is_copied() -> None:
    assert tokens(recalled(DraftCache(), 1, 2, 3, 4, 9, 1, 2, 3)) == [4]


def test_an_earlier_text_of_the_caller_is_copied() -> None:
    memory = DraftCache()
    Recall(memory, GREEDY, 64).end(text(1, 2, 3, 4, 5))
    assert tokens(recalled(memory, 9, 1, 2, 3)) == [4]


def test_a_copy_goes_on_where_it_was_left() -> None:
    recall, tree = Recall(DraftCache(), GREEDY, 64), tree_of(1, 2, 3, 4, 5, 9, 1, 2, 3)
    recall.read(tree.tokens, 0)
    draft = tree.add(tree.tip.id, recall.after(tree, tree.tip)[0].token)
    assert tokens(recall.after(tree, draft)) == [5]


def test_copies_that_come_true_are_believed_more() -> None:
    memory = DraftCache()
    first = recalled(memory, 1, 2, 3, 4, 9, 1, 2, 3)[0].confidence
    for _ in range(20):
        recall, tree = Recall(memory, GREEDY, 64), tree_of(1, 2, 3, 4, 9, 1, 2, 3)
        recall.read(tree.tokens, 0)
        recall.after(tree, tree.tip)
        recall.decide(tree.tip, TokenId(4))
    assert recalled(memory, 1, 2, 3, 4, 9, 1, 2, 3)[0].confidence > first + 0.2


def test_what_a_temperature_and_its_noise_did_is_undone_and_done_again() -> None:
    warm = ChoiceRule(SamplingParams(temperature=0.5, seed=3))
    chances = np.array([0.6, 0.3, 0.1])
    shaped = chances**2 / (chances**2).sum()
    memory = taught(*zip((7, 8, 9), np.log(shaped).tolist(), strict=True), rule=warm)
    assert [candidate.confidence for candidate in recalled(memory, 5, 6)] == pytest.approx(believed(chances), abs=1e-2)
    lucky = gumbel_noise(3, 0, 3, np.array([7, 8, 9]))
    expected = np.array([7, 8, 9])[np.argsort(-(np.log(believed(chances)) + 0.5 * lucky))]
    assert tokens(recalled(memory, 1, 5, 6, rule=warm)) == expected.tolist()


def test_noise_of_one_token_is_that_of_the_vocabulary() -> None:
    lucky = noise(2**63 + 5, 3, 1000)
    expected = gumbel_noise(2**63 + 5, 3, 1000, np.arange(50))
    assert [lucky(TokenId(token)) for token in range(50)] == pytest.approx(expected.tolist())


def test_what_was_read_is_found_in_a_ring_that_forgets() -> None:
    read = LookupIndex(bits=6)
    read.read(text(*range(100, 110)))
    assert read.find(text(100, 101, 102)) is not None
    read.read(text(*range(200, 264)))
    assert read.find(text(100, 101, 102)) is None
    found = read.find(text(240, 241, 242))
    assert found is not None
    assert found.next == 243


@pytest.mark.parametrize("parts", [(1, 1, 1, 1, 1, 1, 1, 1, 1, 1), (10,), (3, 7), (9, 1)])
def test_text_is_the_same_in_whatever_parts_it_came(parts: Sequence[int]) -> None:
    read, start = LookupIndex(bits=6), 0
    for length in parts:
        read.read(text(*range(start, start + length)))
        start += length
    places = [read.find(text(*range(end - 3, end))) for end in range(3, 11)]
    assert [place and place.position for place in places] == [*range(3, 10), None]


def test_rewound_text_is_forgotten() -> None:
    read = LookupIndex(bits=6)
    read.read(text(1, 2, 3, 4, 5))
    read.rewind(2)
    read.read(text(7, 8))
    assert read.find(text(1, 2, 3)) is None
    assert read.find(text(1, 2, 7)) is not None
