"""The sessions in a draft head's KV cache. Like the target's, they share the cells of a common prefix.

A session is swapped out with the target's prefix or when sequences run short, and in when it decodes.
"""

from dataclasses import dataclass
from itertools import count

from dsd_core.backends.llama_cpp.worker.kv_cache import KvCache, State

SEQUENCES = 32
"""Maximum sessions in the head's KV cache at once."""
SCRATCH = SEQUENCES
"""The sequence through which cells are saved and restored."""


@dataclass(frozen=True, slots=True)
class _Resident:
    sequence: int
    runs: dict[int, range]
    """The positions of its cells in order, by run id. Sessions with the same run share its cells, as far as both reach."""

    @property
    def cells(self) -> int:
        return sum(map(len, self.runs.values()))

    def runs_before(self, stop: int) -> dict[int, range]:
        return {run: range(cells.start, min(cells.stop, stop)) for run, cells in self.runs.items() if cells.start < stop}


class HeadCells:
    """Gives each session a sequence. `window` is the head's sliding window in tokens, or 0.

    llama.cpp reuses a cell that has left the window of its only sequence, although a rollback needs it again. So with a window,
    each sequence has a twin that shares its cells.
    """

    def __init__(self, window: int) -> None:
        self.num_sequences = SEQUENCES + 1 + (SEQUENCES if window else 0)
        self._window = window
        self._run_ids = count()
        self._resident: dict[int, _Resident] = {}
        """The sessions in the KV cache, least recently used first."""
        self._swapped: dict[int, tuple[list[State], int]] = {}
        """The cells of the sessions in host memory, and their number."""

    def attach(self, cache: KvCache, capacity: int) -> None:
        """Start to use an empty KV cache of `capacity` cells."""
        self._cache, self._capacity = cache, capacity

    def swap_in(self, session: int, start: int, rows: int) -> int | None:
        """Return a sequence with the session's first `start` cells and capacity for `rows` more, or None if there is none."""
        if session not in self._resident and not self._restore(session):
            return None
        own = self._resident.pop(session)
        runs = own.runs_before(start)
        last = next(reversed(runs), None)
        if last is None or any(last in other.runs for other in self._resident.values()):
            runs[next(self._run_ids)] = range(start, start + rows)
        else:
            runs[last] = range(runs[last].start, start + rows)
        if start > own.cells or not self._evict_for(runs):
            self._truncate(own.sequence, 0)
            return None
        self._truncate(own.sequence, start)
        self._resident[session] = _Resident(own.sequence, runs)
        return own.sequence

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

    def copy(self, source: int, session: int, length: int) -> None:
        """Start a session with the first `length` cells of `source`."""
        if source in self._swapped:
            self._swapped[session] = self._swapped[source]
        elif source in self._resident:
            original = self._resident[source] = self._resident.pop(source)  # The most recently used keeps its sequence.
            sequence = self._free_sequence()
            self._cache.copy(original.sequence, sequence, 0, -1)
            self.pin(sequence, 0)
            self._truncate(sequence, length)
            self._resident[session] = _Resident(sequence, original.runs_before(length))

    def free(self, session: int) -> None:
        self._swapped.pop(session, None)
        if resident := self._resident.pop(session, None):
            self._truncate(resident.sequence, 0)

    def _restore(self, session: int) -> bool:
        """Make a session resident with the cells that it has in host memory, if any. Return False if they do not fit."""
        blocks, cells = self._swapped.pop(session, ([], 0))
        sequence, runs = self._free_sequence(), {next(self._run_ids): range(cells)}
        if not self._evict_for(runs):
            return False
        for block in blocks:
            if not self._cache.restore_sequence(SCRATCH, block):
                self._truncate(sequence, 0)
                return False
            self._cache.copy(SCRATCH, sequence, 0, -1)
            self._cache.remove(SCRATCH, 0)
            self.pin(sequence, 0)
        self._resident[session] = _Resident(sequence, runs)
        return True

    def _free_sequence(self) -> int:
        if len(self._resident) == SEQUENCES:
            self.swap_out(next(iter(self._resident)))
        return min(set(range(SEQUENCES)) - {other.sequence for other in self._resident.values()})

    def _evict_for(self, runs: dict[int, range]) -> bool:
        """Free the least recently used sessions until these cells fit, or return False if they never can.

        The target still holds those sessions, so they would be swapped in and out at every step. They draft on from their
        next tokens instead.
        """
        if sum(map(len, runs.values())) > self._capacity:
            return False
        while self._cells_with(runs) > self._capacity:
            self.free(next(iter(self._resident)))
        return True

    def _cells_with(self, runs: dict[int, range]) -> int:
        longest: dict[int, int] = {}
        for each in (runs, *(other.runs for other in self._resident.values())):
            for run, cells in each.items():
                longest[run] = max(longest.get(run, 0), len(cells))
        return sum(longest.values())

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
