"""The n-gram index of a caller's earlier texts, which stores a growing chat only once."""

from dsd_core.speculation.drafting.earlier_texts import EarlierTexts
from dsd_core.speculation.drafting.ngram_index import MAX_MATCH_TOKENS
from dsd_core.speculation.ids import TokenId


def text(*parts: range) -> tuple[TokenId, ...]:
    return tuple(TokenId(token) for part in parts for token in part)


def test_only_the_new_turn_of_a_continued_chat_is_indexed() -> None:
    earlier = EarlierTexts()
    for turns in range(1, 9):
        earlier.add(text(range(100 * turns)))
    assert len(earlier) == 800 + 7 * MAX_MATCH_TOKENS


def test_interleaved_chats_are_each_indexed_once() -> None:
    earlier, system = EarlierTexts(), range(50)
    for turns in (1, 2, 3):
        for chat in (1000, 2000):
            earlier.add(text(system, range(chat, chat + 100 * turns)))
    assert len(earlier) < 50 + 2 * 300 + 6 * MAX_MATCH_TOKENS


def test_a_match_continues_from_an_old_turn_into_the_new_one() -> None:
    earlier = EarlierTexts()
    earlier.add(text(range(100)))
    earlier.add(text(range(100), range(500, 520)))
    found = earlier.find(text(range(92, 100)))
    assert found is not None
    assert found.next == 500


def test_an_evicted_text_is_indexed_again() -> None:
    earlier = EarlierTexts(bits=7)
    earlier.add(text(range(100)))
    earlier.add(text(range(1000, 1100)))
    earlier.add(text(range(100)))
    assert earlier.find(text(range(10))) is not None
