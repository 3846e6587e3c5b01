"""Where llama.cpp 1.0 keeps the recurrent state of each sequence. It mirrors `find_slot` in llama-memory-recurrent.cpp.

A pass needs the states of its sequences in neighbouring cells, and swaps others out of the way. A state that is swapped leaves
its snapshots behind, but llama.cpp may still accept a rollback for it, and then reads those of another sequence. It does not
tell where a state lies, so this module follows it.
"""

from collections.abc import Sequence
from dataclasses import dataclass, field


@dataclass(slots=True)
class StateCells:
    """The cells of a context with `size` sequences."""

    size: int
    of_sequence: dict[int, int] = field(default_factory=dict)
    """The cell of each sequence that has a state. A copy shares its source's until one of them is in a pass."""
    head: int = 0
    """The cell from which llama.cpp searches for a free one."""

    def copy(self) -> "StateCells":
        return StateCells(self.size, dict(self.of_sequence), self.head)

    def share(self, source: int, target: int) -> None:
        self.of_sequence[target] = self.of_sequence[source]

    def clear(self, sequence: int) -> None:
        cell = self.of_sequence.pop(sequence, None)
        if cell is not None and cell not in self.of_sequence.values():
            self.head = min(self.head, cell)

    def displaced_by(self, sequences: Sequence[int]) -> set[int]:
        """Return the other sequences whose states a pass of `sequences` would move."""
        if self._are_in_place(sequences):
            return set()
        after = self.copy()
        after.place(sequences)
        return {sequence for sequence, cell in self.of_sequence.items() if after.of_sequence[sequence] != cell} - {*sequences}

    def place(self, sequences: Sequence[int]) -> None:
        """Give the sequences of a pass, in the order of its rows, neighbouring cells of their own."""
        if self._are_in_place(sequences):
            self.head = self.of_sequence[sequences[0]]
            return
        cells, used = self.of_sequence, set(self.of_sequence.values())
        start = 0 if self.head > len(used) + 2 * len(sequences) else self.head
        free = (cell % self.size for cell in range(start, start + self.size) if cell % self.size not in used)
        for sequence in sequences:
            if sequence not in cells or list(cells.values()).count(cells[sequence]) > 1:
                cells[sequence] = next(free)
        self.head = min(cells[sequence] for sequence in sequences)
        for target, sequence in enumerate(sequences, self.head):
            if (source := cells[sequence]) != target:
                swapped = {source: target, target: source}
                cells.update({other: swapped[cell] for other, cell in cells.items() if cell in swapped})

    def _are_in_place(self, sequences: Sequence[int]) -> bool:
        """Return whether the sequences have neighbouring cells in this order, and no cell is shared."""
        cells, first = self.of_sequence, self.of_sequence.get(sequences[0], 0)
        are_neighbours = list(map(cells.get, sequences)) == list(range(first, first + len(sequences)))
        return are_neighbours and len(set(cells.values())) == len(cells)
