"""The bookkeeping of a draft head's cells, against a model of llama.cpp's KV cache."""

from collections import defaultdict
from itertools import count
from random import Random

import pytest

from dsd_engine.llama_cpp.worker.heads import cells as head_cells
from dsd_engine.llama_cpp.worker.heads.cells import HeadCells

CAPACITY = 100


class Cache:
    """Each sequence is a list of cells, which are pairs of an address and a value."""

    def __init__(self):
        self.sequences, self.addresses, self.saves = defaultdict(list), count(), 0
        self.sessions = HeadCells(window=0)
        self.sessions.attach(self, CAPACITY)

    def remove(self, sequence, start):
        del self.sequences[sequence][start:]

    def copy(self, source, target, start, stop):
        self.sequences[target] += self.sequences[source]

    def save_sequence(self, sequence):
        self.saves += 1
        return [value for _, value in self.sequences[sequence]]

    def restore_sequence(self, sequence, values):
        self.sequences[sequence] += [(next(self.addresses), value) for value in values]
        assert len(set().union(*self.sequences.values())) <= CAPACITY
        return True

    def decode(self, session, start, values):
        """Return all values of the session after the pass, which are none if its cells were lost."""
        if (sequence := self.sessions.swap_in(session, start, len(values))) is None:
            return []
        self.restore_sequence(sequence, values)
        return [value for _, value in self.sequences[sequence]]


def test_a_shared_prefix_counts_once_and_is_never_saved():
    cache = Cache()
    cache.decode(0, 0, range(80))
    cache.sessions.copy(0, 1, 80)
    for position in range(80, 90):
        assert cache.decode(0, position, [position]) == cache.decode(1, position, [position]) == list(range(position + 1))
    assert cache.saves == 0


@pytest.mark.parametrize("seed", range(5))
def test_a_session_has_its_own_cells_or_learns_of_their_loss(seed):
    cache, random, texts, losses = Cache(), Random(seed), defaultdict(list), 0
    for _ in range(500):
        session, other = random.sample(range(4), 2)
        start, values = max(0, len(texts[session]) - random.randrange(6)), [random.random()] * random.randint(1, 12)
        expected, texts[session] = texts[session][:start] + values, cache.decode(session, start, values)
        assert texts[session] in (expected, [])
        losses += not texts[session]
        if random.random() < 0.1:
            cache.sessions.swap_out(session)
        if random.random() < 0.1:
            texts[other] = texts[session][: random.randrange(50)]
            cache.sessions.free(other)
            cache.sessions.copy(session, other, len(texts[other]))
    assert 0 < losses < 100


class BoundedCache:
    """Each sequence maps positions to cells, since it may have lost its first ones."""

    WINDOW = 10

    def __init__(self):
        self.sequences, self.addresses = defaultdict(dict), count()
        self.sessions = HeadCells(self.WINDOW, is_bounded=True)
        self.sessions.attach(self, CAPACITY)

    def remove(self, sequence, start):
        self.sequences[sequence] = {at: cell for at, cell in self.sequences[sequence].items() if at < start}

    def remove_before(self, sequence, stop):
        self.sequences[sequence] = {at: cell for at, cell in self.sequences[sequence].items() if at >= stop}

    def copy(self, source, target, start, stop):
        positions = range(start, stop if stop >= 0 else 1 << 30)
        self.sequences[target] |= {at: cell for at, cell in self.sequences[source].items() if at in positions}

    def save_sequence(self, sequence):
        return {at: value for at, (_, value) in self.sequences[sequence].items()}

    def restore_sequence(self, sequence, values):
        self.sequences[sequence] |= {at: (next(self.addresses), value) for at, value in values.items()}
        assert len({cell for cells in self.sequences.values() for cell in cells.values()}) <= CAPACITY
        return True

    def decode(self, session, start, values):
        """Return the session's values by position after the pass."""
        sequence = self.sessions.swap_in(session, start, len(values))
        self.restore_sequence(sequence, dict(enumerate(values, start)))
        self.sessions.pin(sequence, start)
        return self.save_sequence(sequence)


@pytest.mark.parametrize("seed", range(5))
def test_sessions_in_a_bounded_cache_lose_only_cells_before_their_windows(seed, monkeypatch):
    monkeypatch.setattr(head_cells, "ROLLBACK_CELLS", 12)
    monkeypatch.setattr(head_cells, "TRIMMED_CELLS", 7)
    cache, random, texts = BoundedCache(), Random(seed), defaultdict(list)
    for _ in range(400):
        session, other = random.sample(range(4), 2)
        start, values = max(0, len(texts[session]) - random.randrange(2)), [random.random()] * random.randint(2, 8)
        text = texts[session] = texts[session][:start] + values
        held = cache.decode(session, start, values)
        assert held == dict(list(enumerate(text))[-len(held) :])
        assert len(held) >= min(len(text), cache.WINDOW)
        if random.random() < 0.1:
            cache.sessions.swap_out(session)
        if random.random() < 0.05:
            texts[other] = list(text)
            cache.sessions.free(other)
            cache.sessions.copy(session, other, len(text))
    assert min(map(len, texts.values())) > 2 * CAPACITY
