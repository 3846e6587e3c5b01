"""The unpacked plan of a forward pass (`ipc/pass_plan.py`), and the llama_batch that points into it."""

import ctypes as C
from array import array
from itertools import accumulate
from typing import Any

import numpy as np
from numpy.typing import NDArray

from dsd_engine.llama_cpp.ipc.pass_plan import OPERATION_LENGTH
from dsd_engine.llama_cpp.native.layouts import Batch

INT32_BYTES = 4
POINTER_CODE = "Q"
"""The `array` type code of a pointer. llama.cpp is built only for 64-bit systems."""
_AnyBytes = C.c_char * (1 << 40)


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
