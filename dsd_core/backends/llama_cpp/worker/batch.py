"""The plan of a forward pass as one array, and the llama_batch that points into it.

    int32: operations, rows | 5 numbers per operation | a position, a count of sequences and a mark per row | the sequences

A pass runs with cold caches, where each numpy call costs as much as a hundred list operations. So both ends use lists.
"""

import ctypes as C
from array import array
from collections.abc import Sequence
from itertools import accumulate, chain
from typing import Any

import numpy as np
from numpy.typing import NDArray

from dsd_core.backends.llama_cpp.native.layouts import Batch

REMOVE, COPY = 0, 1
"""KV cache operation codes, packed as (REMOVE, sequence, start, 0, 0) and (COPY, source, target, start, stop)."""
OPERATION_LENGTH = 5
INT32_BYTES = 4
POINTER_CODE = "Q"
"""The `array` type code of a pointer. llama.cpp is built only for 64-bit systems."""
_AnyBytes = C.c_char * (1 << 40)


def pack_plan(
    operations: Sequence[Sequence[int]], positions: Sequence[int], sequences: Sequence[Sequence[int]], marks: Sequence[bool]
) -> NDArray[np.int32]:
    """Pack a pass whose rows have these positions and join these sequences. `marks` selects the rows with an output."""
    values = [len(operations), len(positions), *chain(*operations), *positions, *map(len, sequences), *marks]
    return np.array([*values, *chain(*sequences)], np.int32)


class PassPlan:
    """An unpacked plan. It owns the memory that its batch points to."""

    def __init__(self, packed: NDArray[np.int32]) -> None:
        self._packed = packed
        values: list[int] = packed.tolist()
        rows = self.rows = values[1]
        start = self._start = 2 + OPERATION_LENGTH * values[0]
        self.operations = [values[at : at + OPERATION_LENGTH] for at in range(2, start, OPERATION_LENGTH)]
        self._counts = values[start + rows : start + 2 * rows]
        self._marks = bytearray(values[start + 2 * rows : start + 3 * rows])
        self.marked_rows = self._marks.count(1)

    def batch(self, inputs: NDArray[Any] | None) -> Batch:
        """Return the batch for token ids [rows] or embeddings [rows, width]. With None, every row is token 0."""
        positions, column_bytes = address_of(self._packed) + INT32_BYTES * self._start, INT32_BYTES * self.rows
        lengths = [INT32_BYTES * count for count in self._counts]
        self._lists = array(POINTER_CODE, accumulate(lengths, initial=positions + 3 * column_bytes))
        self._inputs = bytearray(column_bytes) if inputs is None else inputs
        is_embedded = inputs is not None and inputs.ndim == 2
        tokens, embeddings = (None, address_of(self._inputs)) if is_embedded else (address_of(self._inputs), None)
        lists, marks = self._lists.buffer_info()[0], address_of(self._marks)
        return Batch(self.rows, tokens, embeddings, positions, positions + column_bytes, lists, marks)


def address_of(buffer: Any) -> int:
    """Return the address of a writable, contiguous buffer. It is several times as fast as `ndarray.ctypes`."""
    return C.addressof(C.c_char.from_buffer(buffer))


def memory_at(address: int, nbytes: int) -> memoryview:
    """Return a view of native memory. An array type of the exact size would create a class for each size."""
    return memoryview(_AnyBytes.from_address(address))[:nbytes]
