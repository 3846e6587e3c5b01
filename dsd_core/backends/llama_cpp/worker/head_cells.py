"""The sessions in a draft head's KV cache. They are swapped out when cells or sequences run short, and in when they decode."""

from dataclasses import dataclass

from dsd_core.backends.llama_cpp.worker.kv_cache import KvCache, State

SEQUENCES = 32
"""Maximum sessions in the head's KV cache at once."""
SCRATCH = SEQUENCES
"""The sequence through which cells are saved and restored."""


@dataclass(frozen=True, slots=True)
class _Resident:
    sequence: int
    cells: int


class HeadCells:
    """Gives each session a sequence. `window` is the head's sliding window in tokens, or 0.

    llama.cpp reuses a cell that has left the window of its only sequence, although a rollback needs it again. So with a window,
    each sequence has a twin that shares its cells.
    """

    def __init__(self, window: int) -> None:
        self.num_sequences = SEQUENCES + 1 + (SEQUENCES if window else 0)
        self._window = window
        self._resident: dict[int, _Resident] = {}
        """The sessions in the KV cache, least recently used first."""
        self._swapped: dict[int, tuple[list[State], int]] = {}
        """The cells of the sessions in host memory, and their number."""

    def attach(self, cache: KvCache, capacity: int) -> None:
        """Start to use an empty KV cache of `capacity` cells."""
        self._cache, self._capacity = cache, capacity

    def swap_in(self, session: int, start: int, rows: int) -> int | None:
        """Return a sequence with the session's first `start` cells and capacity for `rows` more, or None if there is none."""
        blocks, saved = self._swapped.pop(session, ([], 0))
        spare = self._capacity - max(saved, start + rows)
        if spare < 0:
            self.free(session)
            return None
        own = self._resident.pop(session, None)
        while len(self._resident) >= SEQUENCES or sum(other.cells for other in self._resident.values()) > spare:
            self.swap_out(next(iter(self._resident)))
        sequence = own.sequence if own else min(set(range(SEQUENCES)) - {other.sequence for other in self._resident.values()})
        for block in blocks:
            if not self._cache.restore_sequence(SCRATCH, block):
                self._truncate(sequence, 0)
                return None
            self._cache.copy(SCRATCH, sequence, 0, -1)
            self._cache.remove(SCRATCH, 0)
            self.pin(sequence, 0)
        self._truncate(sequence, start)
        self._resident[session] = _Resident(sequence, start + rows)
        return sequence

    def pin(self, sequence: int, start: int) -> None:
        """Protect the cells that a sequence has just gained, from position `start` on."""
        if self._window:
            self._cache.copy(sequence, _twin(sequence), start, -1)

    def swap_out(self, session: int) -> None:
        if resident := self._resident.pop(session, None):
            self._swapped[session] = self._save(resident)
            self._truncate(resident.sequence, 0)

    def swap_all_out(self) -> None:
        for session in list(self._resident):
            self.swap_out(session)

    def copy(self, source: int, session: int) -> None:
        if source in self._swapped:
            self._swapped[session] = self._swapped[source]
        elif source in self._resident:
            self._swapped[session] = self._save(self._resident[source])

    def free(self, session: int) -> None:
        self._swapped.pop(session, None)
        if resident := self._resident.pop(session, None):
            self._truncate(resident.sequence, 0)

    def _truncate(self, sequence: int, start: int) -> None:
        self._cache.remove(sequence, start)
        if self._window:
            self._cache.remove(_twin(sequence), start)

    def _save(self, resident: _Resident) -> tuple[list[State], int]:
        """Serialise a sequence's cells, in blocks if it slides: llama.cpp omits those outside the last one's window."""
        if not self._window:  # A cache with pooled indexer keys cannot copy a part of a sequence.
            return [self._cache.save_sequence(resident.sequence)], resident.cells
        blocks = []
        for start in range(0, resident.cells, self._window):
            self._cache.copy(resident.sequence, SCRATCH, start, start + self._window)
            blocks.append(self._cache.save_sequence(SCRATCH))
            self._cache.remove(SCRATCH, 0)
        return blocks, resident.cells


def _twin(sequence: int) -> int:
    return SCRATCH + 1 + sequence
