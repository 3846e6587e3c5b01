"""Assign tree tokens to KV cache slots, and track the slots that each token attends to.

The lowest free slot is allocated first, so the KV cache of a session without branches stays contiguous.
"""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray

from dsd_core.errors import OutOfCapacity
from dsd_core.speculation.compact_tree import CompactTree
from dsd_core.speculation.ids import ROOT
from dsd_core.speculation.prefix import as_array


@dataclass(frozen=True, slots=True)
class SlotAllocation:
    """The KV slots allocated to new tree tokens, and their attention mask. In shapes, `used` is the highest used slot + 1."""

    slots: NDArray[np.int64]
    """The distinct KV slot of each new tree token, shape [rows]."""
    visible: NDArray[np.bool_]
    """Mask of the KV slots that each new tree token attends to, shape [rows, used]."""
    slot_positions: NDArray[np.int64]
    """Position of the token in each KV slot, shape [used]. Entries of free slots are arbitrary."""


@dataclass(slots=True)
class _Token:
    id: int
    parent: int
    slot: int


class TreeSlots(CompactTree[_Token]):
    """The KV slot allocator of one session on one span. The trunk holds the slots of the path that frames have continued."""

    def __init__(self, capacity: int) -> None:
        super().__init__()
        self.capacity = capacity
        self._in_use = bytearray(capacity)
        """1 for each KV slot that holds a token."""
        self._positions = np.zeros(capacity, dtype=np.int64)

    @property
    def used(self) -> int:
        """The index of the highest KV slot in use, plus one."""
        return self._in_use.rfind(1) + 1

    def at(self, position: int) -> _Token:
        return _Token(self.id_at(position), self.id_at(position - 1), self.trunk_values[position] if position >= 0 else -1)

    def free(self, rows: Iterable[int]) -> None:
        """Free the KV slots of tree tokens. Their descendants must be among them."""
        freed = set(rows)
        for row in self.objects.keys() & freed:
            self._in_use[self.objects.pop(row).slot] = 0
            freed.remove(row)
        if freed and (length := self.trunk_position(min(freed))) is not None:
            np.frombuffer(self._in_use, np.bool_)[as_array(self.trunk_values, length)] = False
            self.truncate_trunk(length)

    def grow(self, capacity: int) -> None:
        self._positions = np.concatenate((self._positions, np.zeros(capacity - self.capacity, dtype=np.int64)))
        self._in_use += bytes(capacity - self.capacity)
        self.capacity = capacity

    def begin(self, length: int) -> None:
        """Initialise an empty cache with a path of tree tokens 1 to `length` in its first slots."""
        self._hold_only(np.arange(length, dtype=np.int64))
        self._positions[:length] = np.arange(length)

    def keep(self, line: Sequence[int]) -> None:
        """Free all tree tokens except `line`, a path that starts at a child of the root, and renumber those 1, 2, ..."""
        self._hold_only(self.slots_of(line))

    def has(self, rows: Sequence[int]) -> bool:
        """Return whether consecutive tokens of a path all have a KV slot."""
        return not rows or rows[-1] in self

    def slots_of(self, rows: Sequence[int]) -> NDArray[np.int64]:
        """Return the KV slots of consecutive tokens of a path, shape [rows]."""
        return self._slots_to(rows[-1] if rows else ROOT, len(rows))

    def take(self, rows: NDArray[np.int64], parents: NDArray[np.int64], positions: NDArray[np.int64]) -> SlotAllocation:
        """Allocate KV slots for new tree tokens, given parents first. Raises OutOfCapacity if too few are free."""
        if len(rows) > self._in_use.count(0):
            raise OutOfCapacity(f"{len(rows)} more rows exceed the session's {self.capacity} slots", "reserve more")
        length, branch = self.split_path(int(parents.min()) if parents.size else ROOT)
        if length == len(self.trunk_ids):
            for token in branch:
                self.move_to_trunk(token.id, token.slot)

        tokens, slot = list[_Token](), -1
        for row, parent in zip(rows.tolist(), parents.tolist(), strict=True):
            slot = self._in_use.find(0, slot + 1)
            self._in_use[slot] = 1
            self.objects[row] = _Token(row, parent, slot)
            tokens.append(self.objects[row])
        taken = np.array([token.slot for token in tokens], dtype=np.int64)
        self._positions[taken] = positions
        return SlotAllocation(taken, self._mask(tokens), self._positions[: self.used].copy())

    def _mask(self, tokens: Sequence[_Token]) -> NDArray[np.bool_]:
        """Return the KV slots that each new token attends to, shape [tokens, used]."""
        visible = np.zeros((len(tokens), self.used), np.bool_)
        indices = {token.id: index for index, token in enumerate(tokens)}
        for token, row in zip(tokens, visible, strict=True):
            if token.parent in indices:
                row[:] = visible[indices[token.parent]]
            else:
                row[self._slots_to(token.parent, self.capacity)] = True
            row[token.slot] = True
        return visible

    def _slots_to(self, row: int, most: int) -> NDArray[np.int64]:
        """Return the KV slots of the last `most` tokens on the path to `row`."""
        length, branch = self.split_path(row)
        slots = self.trunk_values[max(0, length - most) : length]
        slots.extend([token.slot for token in branch])
        return np.asarray(slots, np.int64)[max(0, len(slots) - most) :]

    def _hold_only(self, slots: NDArray[np.int64]) -> None:
        self.reset(slots)
        self._in_use = bytearray(self.capacity)
        np.frombuffer(self._in_use, np.bool_)[slots] = True

    def _parent_id(self, token: _Token) -> int:
        return token.parent
