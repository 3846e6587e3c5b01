from random import Random

import pytest

from dsd_core.speculation.drafting import text_index
from dsd_core.speculation.drafting.earlier_texts import EarlierTexts
from dsd_core.speculation.drafting.text_index import IndexCache, TextIndex


@pytest.mark.parametrize("seed", range(5))
def test_a_rewound_index_equals_one_that_never_had_the_dropped_tokens(seed, monkeypatch):
    monkeypatch.setattr(text_index, "BATCH_TOKENS", 32)
    monkeypatch.setattr(text_index, "MIN_BITS", 6)
    chance, index, tokens = Random(seed), TextIndex(), []
    for _ in range(15):
        added = chance.choices(range(12), k=chance.choice([1, 5, 12, 70]))
        index.extend(added)
        tokens = (tokens + added)[: max(0, index.length - chance.choice([0, 1, 9, 40]))]
        index.rewind(len(tokens))
        monkeypatch.setattr(text_index, "MIN_BITS", index.capacity.bit_length() - 1)
        fresh = TextIndex()
        for token in tokens:
            fresh.extend([token])
        assert (index.text.tolist(), index._ends) == (tokens, fresh._ends)
        assert set(filter(index.has, range(12))) == set(tokens)


def test_only_the_same_callers_next_turn_takes_an_index_over():
    cache = IndexCache().of("a")
    cache.put(index := cache.take(range(1000)))
    next_turn = [*range(900), 5, 6]
    assert cache.of("b").take(next_turn) is not index
    assert cache.take([*range(500), 5]) is not index
    assert cache.take(next_turn) is index
    assert index.text.tolist() == next_turn
    assert cache.take(next_turn) is not index, "it is in use"


def test_the_oldest_index_is_evicted(monkeypatch):
    monkeypatch.setattr(text_index, "MAX_CACHED_TOKENS", 2 * TextIndex().capacity)
    cache = IndexCache()
    indexes = {caller: cache.take(range(1000)) for caller in "abc"}
    for caller, index in indexes.items():
        cache.of(caller).put(index)
    assert [cache.of(caller).take(range(1000)) is index for caller, index in indexes.items()] == [False, True, True]


def test_four_long_conversations_add_only_their_new_tokens_to_the_earlier_texts():
    earlier = EarlierTexts()
    for agent in range(4):
        earlier.add(range(agent, 100_000))
    before = len(earlier)
    for agent in range(4):
        earlier.add(range(agent, 100_200))
    assert 4 * 200 <= len(earlier) - before < 4 * 250
