"""The worker's operations on recurrent states."""

from collections.abc import Callable, Sequence
from functools import cached_property, partial

from dsd_engine.llama_cpp.ipc.cache_copies import FIRST_HOST_SEQUENCE
from dsd_engine.llama_cpp.ipc.requests import RestoreStates, SaveStates
from dsd_engine.llama_cpp.worker.batch_invariance import AppendOnlyCache
from dsd_engine.llama_cpp.worker.cell_blocks import restore_cells, save_cells
from dsd_engine.llama_cpp.worker.kv_cache import PARTIAL_ONLY, KvCache, State
from dsd_engine.model.prefix_archive import block_ranges

ON_DEVICE = 2
"""The flag that saves a sequence into a buffer on its devices. Each sequence keeps its own until the context ends."""


class RecurrentKvCache(KvCache):
    """A KV cache with checkpoints: sequences in host memory that have a recurrent state, but no KV cells.

    Copying one into a sequence of llama.cpp replaces only that sequence's state. Copying a sequence onto itself lets its
    rollback take effect.
    """

    is_recurrent = True
    can_spare: Callable[[int], bool] | None = None
    """Returns whether the GPUs have room for a further buffer of so many bytes. llama.cpp aborts if they have not."""

    @cached_property
    def _checkpoints(self) -> dict[int, State]:
        return {}

    @cached_property
    def _with_device_buffer(self) -> set[int]:
        return set()

    def remove(self, sequence: int, start: int) -> None:
        if sequence < FIRST_HOST_SEQUENCE:
            return super().remove(sequence, start)
        self._checkpoints.pop(sequence, None)

    def copy(self, source: int, target: int, start: int, stop: int) -> None:
        if source != target and max(source, target) < FIRST_HOST_SEQUENCE:
            return self._copy_cells(source, target, start, stop)
        flags = PARTIAL_ONLY | ON_DEVICE if source == target and self._claim_device_buffer(source) else PARTIAL_ONLY
        if not self.restore_sequence(target, self.save_sequence(source, flags), flags):
            raise MemoryError("a recurrent state could not be restored")

    def save_sequence(self, sequence: int, flags: int = 0) -> State:
        return super().save_sequence(sequence, flags) if sequence < FIRST_HOST_SEQUENCE else self._checkpoints[sequence]

    def restore_sequence(self, sequence: int, state: State, flags: int = 0) -> bool:
        if sequence < FIRST_HOST_SEQUENCE:
            return super().restore_sequence(sequence, state, flags)
        self._checkpoints[sequence] = state
        return True

    def _copy_cells(self, source: int, target: int, start: int, stop: int) -> None:
        super().copy(source, target, start, stop)

    def _claim_device_buffer(self, sequence: int) -> bool:
        """Return whether a sequence's state may be saved on its GPUs."""
        if sequence not in self._with_device_buffer and self.can_spare is not None:
            nbytes = self._calls.llama_state_seq_get_size_ext(self._context, sequence, PARTIAL_ONLY)
            if self.can_spare(nbytes):
                self._with_device_buffer.add(sequence)
        return sequence in self._with_device_buffer


class AppendOnlyRecurrentCache(RecurrentKvCache, AppendOnlyCache):
    """A recurrent KV cache for batch-invariant passes."""


class SeparateCaches(RecurrentKvCache):
    """The KV cache of an architecture whose sequences share no cells."""

    def _copy_cells(self, source: int, target: int, start: int, stop: int) -> None:
        """Copy a whole sequence now. llama.cpp would defer it to the next pass, when the source may have been cleared."""
        if not self.restore_sequence(target, self.save_sequence(source)):
            raise MemoryError("a sequence could not be copied")


def save_states(cache: KvCache, request: SaveStates) -> list[State]:
    """Serialise the anchor, and add the checkpoints.

    In blocks, the anchor is its KV cache block by block, followed by its recurrent state.
    """
    if not request.states:
        return []
    (anchor, length), *checkpoints = request.states
    ranges = block_ranges(length, request.block_tokens) if request.block_tokens else []
    saved = save_cells(cache, anchor, ranges, request.unused) if ranges else []
    saved.append(cache.save_sequence(anchor, PARTIAL_ONLY if request.block_tokens else 0))
    return saved + [cache.save_sequence(sequence, PARTIAL_ONLY) for sequence, _ in checkpoints]


def restore_states(cache: KvCache, saved: Sequence[State], request: RestoreStates) -> None:
    """Load the result of `save_states` into empty sequences."""
    (anchor, cells), *checkpoints = request.states
    blocks = -(-cells // request.block_tokens) if request.block_tokens else 0
    if blocks:
        restore_cells(cache, saved[:blocks], request.block_tokens, [anchor], -1, request.unused)
    restore_anchor = partial(cache.restore_sequence, anchor, saved[blocks], PARTIAL_ONLY if blocks else 0)
    if not cache.write(0 if blocks else cells, restore_anchor):
        raise MemoryError("the KV cache has no free cells for a saved session")
    for state, (sequence, _) in zip(saved[blocks + 1 :], checkpoints, strict=True):
        if not cache.restore_sequence(sequence, state, PARTIAL_ONLY):
            raise MemoryError("a recurrent state could not be restored")
