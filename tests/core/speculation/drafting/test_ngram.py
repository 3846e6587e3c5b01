"""Drafting by lookup."""

from random import Random

import pytest

from dsd_core.speculation.drafting.contexts import Contexts
from dsd_core.speculation.drafting.guessers import MAX_NGRAM_TOKENS, MultiStep, NgramGuesser
from dsd_core.speculation.ids import TokenId


def tokens_of(text: str) -> tuple[TokenId, ...]:
    return tuple(TokenId(ord(letter)) for letter in text)


def after(text: str, tail: str = "") -> str:
    (candidates,) = NgramGuesser().guess(Contexts(tokens_of(text), (tokens_of(tail),)), 4)
    return "".join(chr(drafted.token) for drafted in candidates)


def proposed(context: str, steps: int = 4) -> str:
    (proposal,) = MultiStep(NgramGuesser()).propose(Contexts(tokens_of(context), ((),)), steps=steps, candidates=1)
    return "".join(chr(drafted.token) for run in proposal for drafted in run)


def test_the_continuation_of_an_earlier_match_is_proposed() -> None:
    assert proposed("the cat sat, the c") == "at s"


def test_the_latest_occurrence_is_used() -> None:
    assert after("abcX abcY abc") == "Y"


def test_longer_matches_rank_first() -> None:
    assert after("1abcX 2zcY 3abc") == "XY"


def test_nothing_is_proposed_if_the_last_token_has_not_occurred_before() -> None:
    assert proposed("abcdef") == ""


def test_an_empty_or_one_token_context_proposes_nothing() -> None:
    assert proposed("") == proposed("a") == ""


def test_no_more_tokens_are_proposed_than_requested() -> None:
    assert proposed("abab", 1) == "a"


def test_a_repetition_is_continued_beyond_the_end_of_the_text() -> None:
    assert proposed("xaxa", 5) == "xaxax"


def test_drafted_tokens_are_part_of_the_matched_suffix() -> None:
    assert after("abcX abdY.a", "b") == "d"
    assert after("abcX abdY.a", "bc") == "X"
    assert after("abcX", "zz") == ""


def test_a_text_that_outgrows_the_index_is_still_searched_from_its_start() -> None:
    guesser, text = NgramGuesser(), tuple(range(10_000))
    for length in (10, 4096, 4097, 10_000):
        (candidates,) = guesser.guess(Contexts(text[:length], ((0, 1, 2),)), 1)
        assert [drafted.token for drafted in candidates] == [3]


def guesses_after_all(texts: list[list[int]], tails: tuple[tuple[TokenId, ...], ...]) -> list[list[int]]:
    guesser = NgramGuesser()
    for text in texts:
        guesses = guesser.guess(Contexts(text, tails), 4)
    return [[drafted.token for drafted in guess] for guess in guesses]


@pytest.mark.parametrize("seed", range(20))
def test_incremental_growth_and_rewinds_give_the_guesses_of_a_new_index(seed: int) -> None:
    chance, text, texts = Random(seed), [], []
    for _ in range(12):
        del text[chance.choice([len(text), len(text), chance.randrange(len(text) + 1)]) :]
        text = text + chance.choices(range(3), k=chance.randrange(6))
        texts.append(text)
    tails = [tuple(map(TokenId, chance.choices(range(3), k=length))) for length in range(MAX_NGRAM_TOKENS + 1)]
    assert guesses_after_all(texts, tuple(tails)) == guesses_after_all(texts[-1:], tuple(tails))
