"""Splits and joins the cells of a sequence in llama.cpp's serialised form, so that one copy serves several blocks.

    preamble | for each attention cache (two with sliding windows): header, cells, tensors | trailer

    header    streams (1) and cells, uint32
    cells     for each: position, number of sequences (1), and further fields that depend on the model and release
    tensors   whether values are transposed (0) and layers, uint32; then each layer's keys, and its values if it has any:
              type int32, bytes per row uint64, and a row for each cell

The form is llama.cpp's own and may change. What does not match it exactly is not parsed, and its blocks are copied one by one.
"""

import struct
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import product

import numpy as np
from numpy.typing import NDArray

from dsd_engine.llama_cpp.worker.kv_cache import State
from dsd_engine.model.host_memory import private_block

PREAMBLE_BYTES = (0, 8)
"""Newer releases start with a magic number and the sequence's id."""
CELL_BYTES = range(12, 36, 4)
TENSOR_HEADER_BYTES = (8, 16)
"""Newer releases have two more numbers before the first tensor."""
TENSOR_TYPES = (0, 1, 8, 30)
"""F32, F16, Q8_0 and BF16."""
MAX_LAYERS = 1024
MAX_TRAILER_BYTES = 32 * MAX_LAYERS
"""A recurrent span's trailer describes the layers of an empty state."""

Rows = NDArray[np.uint8]
"""One row of bytes for each cell, shape [cells, bytes]."""


@dataclass(frozen=True, slots=True)
class Cells:
    """Parsed cells. `parts` has constant bytes, rows, and None wherever the number of cells is stored."""

    parts: Sequence[bytes | Rows | None]
    positions: NDArray[np.int32]

    @property
    def form(self) -> list[bytes | int | None]:
        """Everything but the cells themselves."""
        return [part.shape[1] if isinstance(part, np.ndarray) else part for part in self.parts]


def parse(state: State) -> Cells | None:
    """Return the cells of a serialised sequence, or None if it has another form or its caches hold different cells."""
    for at in PREAMBLE_BYTES:
        parts: list[bytes | Rows | None] = [state[:at].tobytes()]
        positions = []
        while found := _parse_cache(state, at):
            at, cache = found
            parts += cache.parts
            positions.append(cache.positions)
        is_one_order = all(np.array_equal(each, positions[0]) for each in positions)
        has_further_cache = _numbers(state, at, "<I") == (1,)  # such as a sliding window without these cells
        if positions and is_one_order and not has_further_cache and len(state) - at <= MAX_TRAILER_BYTES:
            return Cells([*parts, state[at:].tobytes()], positions[0])
    return None


def split(cells: Cells, ranges: Sequence[tuple[int, int]]) -> list[State] | None:
    """Serialise the cells of each range of positions. Return None unless there is exactly one for every position."""
    chosen = [np.flatnonzero((cells.positions >= start) & (cells.positions < stop)) for start, stop in ranges]
    if [len(each) for each in chosen] != [stop - start for start, stop in ranges]:
        return None
    runs = [slice(each[0], each[-1] + 1) if each[-1] - each[0] + 1 == len(each) else each for each in chosen]
    return [_serialise([cells], run, len(each)) for run, each in zip(runs, chosen, strict=True)]


def join(blocks: Sequence[State]) -> State | None:
    """Serialise the cells of several blocks as one. Return None if their forms differ."""
    parsed = [cells for block in blocks if (cells := parse(block))]
    # The preamble names the sequence from which a block was saved, which does not matter.
    if len(parsed) < len(blocks) or any(cells.form[1:] != parsed[0].form[1:] for cells in parsed):
        return None
    return _serialise(parsed, slice(None), sum(len(cells.positions) for cells in parsed))


def _serialise(sources: Sequence[Cells], rows: slice | NDArray[np.intp], count: int) -> State:
    pieces = []
    for alike in zip(*(cells.parts for cells in sources), strict=True):
        if isinstance(alike[0], np.ndarray):
            pieces += [part[rows].reshape(-1) for part in alike]
        else:
            pieces.append(np.frombuffer(struct.pack("<I", count) if alike[0] is None else alike[0], np.uint8))
    state = np.frombuffer(private_block(sum(map(len, pieces))), np.uint8)
    np.concatenate(pieces, out=state)
    return state


def _parse_cache(state: State, at: int) -> tuple[int, Cells] | None:
    """Parse the attention cache at an offset, and return the offset of its end too."""
    streams, count = _numbers(state, at, "<II") or (0, 0)
    if streams != 1 or not count:
        return None
    for cell_bytes, header_bytes in product(CELL_BYTES, TENSOR_HEADER_BYTES):
        end = at + 8 + count * cell_bytes
        is_transposed, layers = _numbers(state, end, "<II") or (1, 0)
        if is_transposed or not 0 < layers <= MAX_LAYERS:
            continue
        cells = state[at + 8 : end].reshape(count, cell_bytes)
        fields = cells.view("<i4")
        parts: list[bytes | Rows | None] = [state[at : at + 4].tobytes(), None, cells, state[end:][:header_bytes].tobytes()]
        end, tensors = end + header_bytes, 0
        while tensors < 2 * layers:
            kind, row_bytes = _numbers(state, end, "<iQ") or (-1, 0)
            if kind not in TENSOR_TYPES or not 0 < count * row_bytes <= len(state) - end - 12:
                break
            parts += [state[end : end + 12].tobytes(), state[end + 12 :][: count * row_bytes].reshape(count, row_bytes)]
            end, tensors = end + 12 + count * row_bytes, tensors + 1
        if tensors in (layers, 2 * layers) and (fields[:, 1] == 1).all():
            return end, Cells(parts, fields[:, 0])
    return None


def _numbers(state: State, at: int, form: str) -> tuple[int, ...]:
    """Return the numbers at an offset, or none if the data ends before."""
    return struct.unpack_from(form, state.data, at) if at + struct.calcsize(form) <= len(state) else ()
