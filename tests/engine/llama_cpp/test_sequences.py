"""Every row attends to its ancestors and nothing else, however few sequences there are."""

import random
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, field

import pytest

from dsd_core.errors import OutOfCapacity, ProtocolError
from dsd_engine.llama_cpp.kv_cache.branches import ROOT, NewTokens, SessionTree
from dsd_engine.llama_cpp.kv_cache.sequences import Copy, Pass, Remove, SequenceAllocator

Node = tuple[int, int]
"""Session and node."""


@dataclass
class Cell:
    node: Node
    position: int
    sequences: set[int]


@dataclass
class Cache:
    """Holds what llama.cpp's would hold, and refuses what it refuses."""

    count: int
    window: int = 0
    cells: list[Cell] = field(default_factory=list)

    def run(self, planned: Pass, names: dict[int, Node]) -> None:
        """`names`: the node of each row, by the row's identity."""
        for operation in planned.operations:
            match operation:
                case Remove(sequence, start):
                    for cell in self.cells:
                        if cell.position >= start:
                            cell.sequences.discard(sequence)
                    self.cells = [cell for cell in self.cells if cell.sequences]
                case Copy(source, target, start, stop):
                    for cell in self.cells:
                        if source in cell.sequences and start <= cell.position < stop:
                            assert target not in cell.sequences, "it would be counted twice"
                            cell.sequences.add(target)
        self.give_away()
        before = {sequence: self.positions(sequence) for sequence in range(self.count)}
        for row in planned.rows:
            assert len({tuple(before[sequence]) for sequence in row.sequences}) == 1, "they have diverged"
            for sequence in row.sequences:
                assert self.positions(sequence) == list(range(row.position)), "positions are not consecutive"
            self.cells.append(Cell(names[id(row)], row.position, set(row.sequences)))

    def give_away(self) -> None:
        """Any new row may take a cell that one sequence alone holds and that its next node would not see."""
        if self.window:
            ends = {sequence: max(self.positions(sequence), default=-1) for sequence in range(self.count)}
            self.cells = [
                cell
                for cell in self.cells
                if len(cell.sequences) > 1 or ends[min(cell.sequences)] + 1 - cell.position < self.window
            ]

    def positions(self, sequence: int) -> list[int]:
        return sorted(cell.position for cell in self.cells if sequence in cell.sequences)

    def seen(self, sequence: int, position: int) -> set[Node]:
        return {cell.node for cell in self.cells if sequence in cell.sequences and cell.position <= position}


class Session:
    """A random tree, whose nodes are kept and freed as a stage does it."""

    def __init__(self, number: int, branches: SessionTree, chance: random.Random) -> None:
        self.number, self.branches, self.chance = number, branches, chance
        self.parents = {ROOT: ROOT}
        self.keep = ROOT
        self.last = ROOT

    def path(self, node: int) -> set[int]:
        found = set()
        while node != ROOT:
            found.add(node)
            node = self.parents[node]
        return found

    def advance(self) -> set[int]:
        """Move `keep` down a little, or at times up; returns the nodes that are freed."""
        if self.chance.random() < 0.25:
            self.keep = self.chance.choice([ROOT, *sorted(self.path(self.keep))])
            return set(self.parents) - {ROOT, *self.path(self.keep)} if self.chance.random() < 0.5 else set()
        below = [node for node in self.parents if node != ROOT and self.keep in {*self.path(node), ROOT}]
        if not below:
            return set()
        self.keep = self.chance.choice(below[: len(below) // 2 + 1])
        above = self.path(self.keep)
        return {node for node in self.parents if node != ROOT and node not in above and self.keep not in self.path(node)}

    def arrive(self, most: int) -> NewTokens:
        nodes, parents = [], []
        alive = [node for node in self.parents if node == self.keep or self.keep in {*self.path(node), ROOT}]
        for _ in range(self.chance.randint(1, most)):
            self.last += self.chance.randint(1, 3)
            parents.append(self.chance.choice(alive[-8:]))
            nodes.append(self.last)
            self.parents[self.last] = parents[-1]
            alive.append(self.last)
        asked = [row for row in range(len(nodes)) if self.chance.random() < 0.5]
        return NewTokens(self.branches, nodes, parents, asked, self.keep)


def run(
    sequences: SequenceAllocator, cache: Cache, arrivals: Sequence[NewTokens], sessions: Sequence[Session], rows: int
) -> int:
    """Compute all passes, and check what each row sees. Returns how many rows there were."""
    of = {id(session.branches): session for session in sessions}
    numbers = {(id(arrival.branches), index): node for arrival in arrivals for index, node in enumerate(arrival.ids)}
    computed: Counter[Node] = Counter()
    total = 0
    for passes, planned in enumerate(sequences.plan(arrivals, rows=rows, asked=3)):
        assert passes < 500, "it does not come to an end"
        assert 0 < len(planned.rows) <= rows
        assert sum(row.is_asked for row in planned.rows) <= 3
        names = {}
        for row in planned.rows:
            session = of[id(row.branches)]
            node = next(node.id for node in row.branches.tokens.objects.values() if node.number == row.number)
            names[id(row)] = session.number, node
            if row.index is not None:
                assert numbers[id(row.branches), row.index] == node
                computed[names[id(row)]] += 1
        cache.run(planned, names)
        for row in planned.rows:
            number, node = names[id(row)]
            ancestors = {(number, above) for above in of[id(row.branches)].path(node)}
            assert all(cache.seen(sequence, row.position) == ancestors for sequence in row.sequences)
        alive = [(session.number, node) for session in sessions for node in session.branches.tokens]
        cached = Counter(cell.node for cell in cache.cells)
        assert cached <= Counter(alive), "cells are reserved for living nodes, one for each"
        total += len(planned.rows)
    expected = {(of[id(arrival.branches)].number, node) for arrival in arrivals for node in arrival.ids}
    assert computed == Counter(expected), "each node is computed once for whoever asks, and none is dropped"
    return total


@pytest.mark.parametrize("count", [1, 2, 3, 8])
@pytest.mark.parametrize("seed", range(3))
@pytest.mark.parametrize("window", [0, 3])
def test_every_row_sees_its_ancestors(count: int, seed: int, window: int) -> None:
    chance = random.Random(f"{count} {seed}")
    count *= 2 if window else 1
    sequences, cache = SequenceAllocator(count, saved_inputs=10_000, window=window), Cache(count, window)
    sessions: list[Session] = []
    most = max(1, count // 4)
    for step in range(25):
        if (len(sessions) < most and chance.random() < 0.3) or not sessions:
            sessions.append(Session(step, sequences.open(10_000), chance))
        if len(sessions) > 1 and chance.random() < 0.1:
            sequences.close(sessions.pop(chance.randrange(len(sessions))).branches)
        batch = chance.sample(sessions, chance.randint(1, len(sessions)))
        for session in batch:
            if chance.random() < 0.5:
                freed = session.advance()
                sequences.free(session.branches, freed)
                session.parents = {node: parent for node, parent in session.parents.items() if node not in freed}
        run(sequences, cache, [session.arrive(12) for session in batch], sessions, rows=chance.choice([1, 4, 100]))
    for session in sessions:
        sequences.close(session.branches)
    cache.run(Pass(sequences.take_due(), []), {})
    assert cache.cells == []


def test_one_branch_takes_one_pass_and_one_sequence() -> None:
    sequences = SequenceAllocator(4, saved_inputs=100)
    branches = sequences.open(100)
    for first in (1, 4, 7):
        nodes = list(range(first, first + 3))
        [planned] = sequences.plan([NewTokens(branches, nodes, [node - 1 for node in nodes], [2])], rows=512, asked=64)
        assert planned.operations == []
        assert [(row.position, row.sequences) for row in planned.rows] == [(node - 1, [0]) for node in nodes]


def test_branches_of_one_frame_share_its_trunk() -> None:
    sequences = SequenceAllocator(4, saved_inputs=100)
    branches = sequences.open(100)
    list(sequences.plan([NewTokens(branches, [1, 2], [0, 1], [])], rows=512, asked=64))
    [planned] = sequences.plan([NewTokens(branches, [3, 4, 5], [2, 3, 3], [])], rows=512, asked=64)
    assert planned.operations == [Copy(0, 1, 0, 2)]
    assert [row.sequences for row in planned.rows] == [[0, 1], [0], [1]]


def test_new_branches_reuse_the_prefix_of_rejected_ones() -> None:
    sequences = SequenceAllocator(16, saved_inputs=100)
    branches = sequences.open(200)
    list(sequences.plan([NewTokens(branches, range(1, 109), [*range(100), *[100] * 8], [])], rows=512, asked=64))
    sequences.free(branches, range(102, 109))
    [planned] = sequences.plan([NewTokens(branches, range(109, 117), [101] * 8, [])], rows=512, asked=64)
    assert len(planned.rows) == 8
    assert {operation.start for operation in planned.operations} == {100}


def test_a_session_with_many_branches_does_not_delay_another() -> None:
    sequences, cache = SequenceAllocator(8, saved_inputs=100), Cache(8)
    greedy, modest = (Session(number, sequences.open(100), random.Random(number)) for number in (1, 2))
    wide = NewTokens(greedy.branches, list(range(1, 13)), [0] * 12, [])
    greedy.parents |= dict.fromkeys(wide.ids, 0)
    run(sequences, cache, [wide], [greedy, modest], rows=512)
    assert len(greedy.branches.tips) == 8
    modest.parents |= {1: 0, 2: 0, 3: 0}
    narrow = NewTokens(modest.branches, [1, 2, 3], [0, 0, 0], [])
    again = NewTokens(greedy.branches, [20, 21], [12, 12], [])
    greedy.parents |= {20: 12, 21: 12}
    passes = list(sequences.plan([again, narrow], rows=512, asked=64))
    assert sum(row.branches is modest.branches for row in passes[0].rows) == 3


def test_a_session_is_lost_if_an_evicted_branch_cannot_be_recomputed() -> None:
    sequences = SequenceAllocator(1, saved_inputs=4)
    branches = sequences.open(100)
    chain = list(range(1, 11))
    list(sequences.plan([NewTokens(branches, chain, [node - 1 for node in chain], [])], rows=512, asked=64))
    list(sequences.plan([NewTokens(branches, [11], [1], [])], rows=512, asked=64))
    assert not branches.is_lost
    assert list(sequences.plan([NewTokens(branches, [12], [10], [])], rows=512, asked=64)) == []
    assert branches.is_lost


def test_rows_over_capacity_out_of_order_or_with_unknown_parents_are_refused() -> None:
    branches = SequenceAllocator(2, saved_inputs=100).open(3)
    branches.check([1, 2, 3], [0, 1, 1])
    with pytest.raises(OutOfCapacity, match="reserved 3 tokens"):
        branches.check([1, 2, 3, 4], [0, 1, 2, 3])
    with pytest.raises(ProtocolError, match="only grow"):
        branches.check([2, 1], [0, 0])
    with pytest.raises(ProtocolError, match="has the parent 7"):
        branches.check([8], [7])
