"""The KV cache of a llama.cpp context. A cell holds one token, and belongs to any number of sequences."""

from collections.abc import Callable, Iterable
from contextlib import AbstractContextManager, nullcontext
from typing import Any

import numpy as np
from numpy.typing import NDArray

from dsd_engine.llama_cpp.ipc.messages import RollbackRefused
from dsd_engine.model.host_memory import private_block

State = NDArray[np.uint8]
"""Cells in llama.cpp's serialised form."""

PARTIAL_ONLY = 1
"""The flag that limits a saved sequence to its sliding-window cells or its recurrent state."""


class KvCache:
    """A handle to a context's KV cache, valid while the context lives. llama.cpp chooses the cell for each new token."""

    is_recurrent = False

    def __init__(self, calls: Any, context: int, batching: Callable[[], AbstractContextManager[None]] = nullcontext) -> None:
        self.batching = batching
        """Merges the copies to and from a GPU within a block (`batched_copies.py`)."""
        self._calls = calls
        self._context = context
        self._memory = calls.llama_get_memory(context)

    def remove(self, sequence: int, start: int) -> None:
        """Truncate a sequence to `start` positions. Raises RollbackRefused if its recurrent state has no snapshot there."""
        if self._calls.llama_memory_seq_rm(self._memory, sequence, start, -1):
            return
        if self.is_recurrent:
            raise RollbackRefused("llama.cpp has no snapshot of the recurrent state", "replay its tokens")
        raise RuntimeError("llama.cpp cannot roll back this model's KV cache")

    def remove_before(self, sequence: int, stop: int) -> None:
        """Drop a sequence's cells before the position `stop`. The others keep their positions."""
        self._calls.llama_memory_seq_rm(self._memory, sequence, 0, stop)

    def copy(self, source: int, target: int, start: int, stop: int) -> None:
        """Share the cells at positions [start, stop) with another sequence. A `stop` of -1 means all the rest."""
        self._calls.llama_memory_seq_cp(self._memory, source, target, start, stop)

    def slide(self, source: int, positions: range, lengths: Iterable[tuple[int, int]], scratch: int) -> None:
        """Free `positions` of `source` in the sliding-window layers only. `lengths` has every sequence that shares them.

        No call removes cells from those layers alone, but restoring a partial state replaces a sequence's cells there.
        """
        start, stop = positions.start, positions.stop
        self.copy(source, scratch, stop, stop + 1)  # an empty state would replace nothing
        state = self.save_sequence(scratch, PARTIAL_ONLY)
        self.copy(source, scratch, start, stop)
        if not self.restore_sequence(scratch, state, PARTIAL_ONLY):
            raise MemoryError("the sliding-window layers have no free cell")
        for sequence, length in lengths:
            self._calls.llama_memory_seq_rm(self._memory, sequence, start, stop)
            self.copy(scratch, sequence, start, min(length, stop))
        self.remove(scratch, 0)

    def write(self, cells: int, attempt: Callable[[], bool]) -> bool:
        """Run a call that fills up to `cells` cells, and return whether it succeeded. A failed call must be safe to repeat."""
        return attempt()

    def save(self) -> State:
        """Serialise all cells, for `restore` on this cache or its successor."""
        state = np.empty(self._calls.llama_state_get_size(self._context), np.uint8)
        with self.batching():
            _require_saved(self._calls.llama_state_get_data(self._context, state.ctypes.data, state.nbytes))
        return state

    def restore(self, state: State) -> None:
        if not self._calls.llama_state_set_data(self._context, state.ctypes.data, state.nbytes):
            raise MemoryError("the KV cache could not be restored")

    def save_sequence(self, sequence: int, flags: int = 0) -> State:
        nbytes = self._calls.llama_state_seq_get_size_ext(self._context, sequence, flags)
        state = np.frombuffer(private_block(nbytes), np.uint8)
        _require_saved(self._calls.llama_state_seq_get_data_ext(self._context, state.ctypes.data, nbytes, sequence, flags))
        return state

    def restore_sequence(self, sequence: int, state: State, flags: int = 0) -> bool:
        """Load saved cells into an empty sequence. Returns False if they do not fit."""
        return bool(self._calls.llama_state_seq_set_data_ext(self._context, state.ctypes.data, state.nbytes, sequence, flags))


def _require_saved(nbytes: int) -> None:
    """llama.cpp returns 0 if a copy from the device has failed. The rest of the state would be taken for cells."""
    if not nbytes:
        raise RuntimeError("the KV cache could not be copied from its device")
