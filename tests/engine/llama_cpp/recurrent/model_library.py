"""A model of llama.cpp's recurrent memory for the planner's tests. It fails wherever llama.cpp would compute wrong logits."""

import sys
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field

from dsd_engine.llama_cpp.ipc.cache_copies import FIRST_HOST_SEQUENCE
from dsd_engine.llama_cpp.kv_cache.branches import NewTokens, Row
from dsd_engine.llama_cpp.kv_cache.sequences import Copy, Operation, Pass
from dsd_engine.llama_cpp.recurrent.planner import StatePlanner
from dsd_engine.llama_cpp.recurrent.state_cells import StateCells
from dsd_engine.llama_cpp.recurrent.states import StateTree
from tests.engine.llama_cpp.recurrent.random_trees import Step

ASKED = 24


@dataclass
class Held:
    """A sequence: the rows that have KV cells, and the inputs that its state has read."""

    cells: list[Row] = field(default_factory=list)
    state: tuple[int, ...] = ()
    snapshots: int = 0
    stale_state: tuple[int, ...] | None = None
    """The state that a copy would get, while a rollback has yet to take effect."""


class Library:
    """A token's saved input is its vocabulary id, which is its id in the tree unless `compute` is given `tokens`.

    `refuses` is asked before each rollback that has a request of its own.
    """

    def __init__(self, sequences: int = 6, snapshots: int = 0, refuses=lambda: False) -> None:
        self.planner = StatePlanner(sequences, snapshots, self._apply_due)
        self.sequences: dict[int, Held] = {}
        self.checkpoints: dict[int, tuple[int, ...]] = {}
        self.passes: list[int] = []
        self.used: list[tuple[int, ...]] = []
        """The sequences of each pass."""
        self.host_copies = 0
        self.rollback_requests = 0
        self._inputs: dict[Row, int] = {}
        self._snapshots, self._refuses, self._places = snapshots, refuses, StateCells(sequences)

    def compute(self, steps: dict[StateTree, Step], *, asks: bool = True, rows: int = 512, tokens=None) -> dict:
        arrivals = []
        for tree, step in steps.items():
            self.planner.free(tree, step.freed)
            tree.inputs.rows |= enumerate(map(tokens[tree].__getitem__, step.nodes) if tokens else step.nodes, tree.number)
            asked = [row for row, node in enumerate(step.nodes) if node >= step.keep and asks]
            arrivals.append(NewTokens(tree, step.nodes, step.parents, asked, step.keep, asks))
        return self.run(self.planner.plan(arrivals, rows=rows, asked=ASKED))

    def run(self, passes: Iterable[Pass]) -> dict:
        """Return the text that each new token was computed after, itself included, by its tree and row in the frame."""
        paths = {}
        for planned in passes:
            self._apply(planned.operations)
            used = [sequence for row in planned.rows for sequence in row.sequences]
            [width] = {used.count(sequence) for sequence in set(used)}
            assert used == sorted(used)
            assert sum(row.is_asked for row in planned.rows) <= ASKED
            for sequence in self._places.displaced_by(sorted(set(used))):
                self.sequences[sequence].snapshots = 0
            self._places.place(sorted(set(used)))
            for row, sequence in zip(planned.rows, used, strict=True):
                held, ids = self.sequences.setdefault(sequence, Held()), row.branches.inputs
                assert row.position == len(held.cells) == len(held.state)
                self._inputs[row] = ids[row.number]
                held.cells, held.state, held.stale_state = [*held.cells, row], (*held.state, ids[row.number]), None
                held.snapshots = width - 1 if width <= self._snapshots + 1 else 0
                if row.index is not None:
                    paths[row.branches, row.index] = held.state
            for held in map(self.sequences.get, set(used)):
                assert held.state == tuple(map(self._inputs.get, held.cells))
            for tree in {row.branches for row in planned.rows}:
                own = [held.cells for held in self.sequences.values() if held.cells[0].branches is tree]
                assert len(set().union(*own)) <= tree.capacity + len(own) * self._snapshots
            self.passes.append(len(used))
            self.used.append(tuple(sorted(set(used))))
        return paths

    def _apply(self, operations: Sequence[Operation]) -> None:
        for operation in operations:
            if isinstance(operation, Copy):
                assert (operation.start, operation.stop) == (0, -1)
                self._copy(operation.source, operation.target)
            elif 0 < operation.start < len(self.sequences[operation.sequence].state):
                assert self._roll_back(operation.sequence, operation.start)
            elif operation.start:
                held = self.sequences[operation.sequence]
                assert operation.start == len(held.state)
                held.cells = held.cells[: operation.start]
            else:
                self.sequences.pop(operation.sequence, None)
                self.checkpoints.pop(operation.sequence, None)
                self._places.clear(operation.sequence)

    def _copy(self, source: int, target: int) -> None:
        if source == target:  # Without spare memory on the GPU, it goes through the host.
            self._copy(source, sys.maxsize)
            self._copy(sys.maxsize, target)
            del self.checkpoints[sys.maxsize]
            return
        self.host_copies += (source < FIRST_HOST_SEQUENCE) != (target < FIRST_HOST_SEQUENCE)
        if target >= FIRST_HOST_SEQUENCE:
            self.checkpoints[target] = self.checkpoints.get(source) or self.sequences[source].state
        elif source >= FIRST_HOST_SEQUENCE:
            self.sequences[target] = Held(self.sequences[target].cells, self.checkpoints[source])
            self._places.clear(target)
            self._places.place([target])
        else:
            assert target not in self.sequences
            held = self.sequences[source]
            self.sequences[target] = Held(held.cells, held.stale_state or held.state)
            self._places.share(source, target)

    def _apply_due(self) -> bool:
        *operations, rollback = self.planner.take_due()
        self._apply(operations)
        self.rollback_requests += 1
        return not self._refuses() and self._roll_back(rollback.sequence, rollback.start)

    def _roll_back(self, sequence: int, length: int) -> bool:
        held, cells = self.sequences[sequence], self._places.of_sequence
        assert 0 < len(held.state) - length <= held.snapshots
        if list(cells.values()).count(cells[sequence]) > 1:
            return False
        self.sequences[sequence] = Held(held.cells[:length], held.state[:length], 0, stale_state=held.state)
        return True
