"""The n-gram index finds the latest and longest match in its ring buffer."""

from collections.abc import Sequence
from random import Random

import pytest

from dsd_core.speculation.drafting.ngram_index import NGRAM_LENGTHS, LookupIndex
from dsd_core.speculation.drafting.text_index import TextIndex
from dsd_core.speculation.ids import TokenId


def text(*tokens: int) -> tuple[TokenId, ...]:
    return tuple(map(TokenId, tokens))


def test_the_ring_buffer_forgets_its_oldest_tokens() -> None:
    index = LookupIndex(bits=6)
    index.extend(text(*range(100, 110)))
    assert index.find(text(100, 101, 102)) is not None
    index.extend(text(*range(200, 264)))
    assert index.find(text(100, 101, 102)) is None
    found = index.find(text(240, 241, 242))
    assert found is not None
    assert found.next == 243


@pytest.mark.parametrize("parts", [(1, 1, 1, 1, 1, 1, 1, 1, 1, 1), (10,), (3, 7), (9, 1)])
def test_the_last_token_has_no_match_however_the_text_was_split(parts: Sequence[int]) -> None:
    index, start = LookupIndex(bits=6), 0
    for length in parts:
        index.extend(text(*range(start, start + length)))
        start += length
    places = [index.find(text(*range(end - 3, end))) for end in range(3, 11)]
    assert [place and place.position for place in places] == [*range(3, 10), None]


def test_rewound_text_is_forgotten() -> None:
    index = TextIndex()
    index.extend(text(1, 2, 3, 4, 5))
    index.rewind(2)
    index.extend(text(7, 8))
    assert index.find(text(1, 2, 3)) is None
    assert index.find(text(1, 2, 7)) is not None


@pytest.mark.parametrize("seed", range(10))
def test_matches_equal_those_of_a_linear_search(seed: int) -> None:
    chance, index, tokens = Random(seed), LookupIndex(bits=14), []
    for _ in range(8):
        part = chance.choices(range(3), k=chance.choice([1, 2, 11, 12, 30]))
        index.extend(part)
        tokens += part
        suffix = tokens[: chance.randrange(len(tokens)) + 1][-8:]
        ends = [[end for end in range(n, len(tokens)) if tokens[end - n : end] == suffix[-n:]] for n in NGRAM_LENGTHS[::-1]]
        assert [match.position for match in index.matches(suffix)] == [found[-1] for found in ends if found]


def test_a_text_longer_than_the_ring_buffer_keeps_its_end() -> None:
    index = LookupIndex(bits=6)
    index.extend(text(*range(1000)))
    assert index.find(text(900, 901, 902)) is None
    assert index.find(text(990, 991, 992)).next == 993
