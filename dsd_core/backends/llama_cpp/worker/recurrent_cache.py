"""The worker's operations on recurrent states."""

from collections.abc import Sequence
from functools import partial

from dsd_core.backends.llama_cpp.ipc.requests import RestoreStates, SaveStates
from dsd_core.backends.llama_cpp.worker.cell_blocks import restore_cells, save_cells
from dsd_core.backends.llama_cpp.worker.kv_cache import PARTIAL_ONLY, KvCache, State
from dsd_core.model.prefix_archive import block_ranges


class SeparateCaches(KvCache):
    """The KV cache of an architecture whose sequences share no cells."""

    def copy(self, source: int, target: int, start: int, stop: int) -> None:
        """Copy a whole sequence now. llama.cpp would defer it to the next pass, when the source may have been cleared."""
        if not self.restore_sequence(target, self.save_sequence(source)):
            raise MemoryError("a sequence could not be copied")


def save_states(cache: KvCache, request: SaveStates) -> list[State]:
    """Serialise the anchor, and only the recurrent state of the other sequences, which must be prefixes of it.

    In blocks, the anchor is its keys and values block by block, followed by its recurrent state.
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
        restore_cells(cache, saved[:blocks], request.block_tokens, [anchor], -1, request.unused[0])
    restore_anchor = partial(cache.restore_sequence, anchor, saved[blocks], PARTIAL_ONLY if blocks else 0)
    if not cache.write(0 if blocks else cells, restore_anchor):
        raise MemoryError("the KV cache has no free cells for a saved session")
    for state, (sequence, length) in zip(saved[blocks + 1 :], checkpoints, strict=True):
        cache.copy(anchor, sequence, 0, -1)
        if not cache.restore_sequence(sequence, state, PARTIAL_ONLY):
            raise MemoryError("a checkpoint could not be restored")
        cache.remove(sequence, length)  # allowed now: only keys and values lie beyond the state
