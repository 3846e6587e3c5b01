"""The sessions in a draft head's KV cache. Like the target's, they share the cells of a common prefix.

A session is swapped out with the target's prefix or when sequences run short, and in when it decodes. In a bounded
cache, sessions give up their oldest cells to each other, but never those in the head's sliding window.
"""

from collections import defaultdict
from dataclasses import dataclass, replace
from itertools import count
from typing import NamedTuple

from dsd_engine.llama_cpp.ipc.draft_head import SEQUENCES
from dsd_engine.llama_cpp.worker.kv_cache import KvCache, State

SCRATCH = SEQUENCES
"""The sequence through which cells are saved and restored."""
ROLLBACK_CELLS = 256
"""The cells that a bounded cache keeps before a session's window, so that the window is still whole after a rollback."""
TRIMMED_CELLS = 256
"""The cells that a session gives up at a time. Each time, llama.cpp scans the whole cache."""


class _Block(NamedTuple):
    """Saved cells, all before the position `stop`."""

    stop: int
    cells: State


@dataclass(frozen=True, slots=True)
class _Resident:
    sequence: int
    runs: dict[int, range]
    """The positions of its cells in order, by run id. Sessions with the same run share its cells, as far as both reach."""
    stop: int
    """The position after its last cell."""

    @property
    def positions(self) -> range:
        return range(min((cells.start for cells in self.runs.values()), default=self.stop), self.stop)

    def within(self, start: int, stop: int) -> "_Resident":
        runs = {run: range(max(cells.start, start), min(cells.stop, stop)) for run, cells in self.runs.items()}
        return _Resident(self.sequence, {run: cells for run, cells in runs.items() if cells}, min(stop, self.stop))


class HeadCells:
    """Gives each session a sequence. `window` is the head's sliding window in tokens, or 0.

    llama.cpp reuses a cell that has left the window of its only sequence, although a rollback needs it again. So with a window,
    each sequence has a twin that shares its cells.
    """

    def __init__(self, window: int, *, is_bounded: bool = False) -> None:
        self.num_sequences = SEQUENCES + 1 + (SEQUENCES if window else 0)
        self._window = window
        self._is_bounded = is_bounded
        self._run_ids = count()
        self._resident: dict[int, _Resident] = {}
        """The sessions in the KV cache, least recently used first."""
        self._swapped: dict[int, tuple[list[_Block], range]] = {}
        """The cells of the sessions in host memory, and their positions."""

    def attach(self, cache: KvCache, capacity: int) -> None:
        """Start to use an empty KV cache of `capacity` cells."""
        self._cache, self._capacity = cache, capacity

    def swap_in(self, session: int, start: int, rows: int) -> int | None:
        """Return a sequence with the session's cells before `start` and capacity for `rows` more, or None if there is none."""
        if session not in self._resident and not self._restore(session):
            return None
        own = self._resident.pop(session)
        runs = own.within(0, start).runs
        last = next(reversed(runs), None)
        if last is None or any(last in other.runs for other in self._resident.values()):
            runs[next(self._run_ids)] = range(start, start + rows)
        else:
            runs[last] = range(runs[last].start, start + rows)
        self._truncate(own.sequence, start)
        self._resident[session] = _Resident(own.sequence, runs, start + rows)
        if start > own.stop or not self._make_room_for(session):
            self.free(session)
            return None
        return own.sequence

    def sequence_of(self, session: int) -> int | None:
        """Return a session's sequence, or None if it is not in the KV cache."""
        resident = self._resident.get(session)
        return None if resident is None else resident.sequence

    def pin(self, sequence: int, start: int) -> None:
        """Protect the cells that a sequence has just gained, from position `start` on."""
        if self._window:
            self._cache.copy(sequence, _twin(sequence), start, -1)

    def swap_out(self, session: int) -> None:
        if resident := self._resident.pop(session, None):
            self._swapped[session] = self._save(resident), resident.positions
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
            self._resident[session] = replace(original.within(0, length), sequence=sequence)

    def free(self, session: int) -> None:
        self._swapped.pop(session, None)
        if resident := self._resident.pop(session, None):
            self._truncate(resident.sequence, 0)

    def _restore(self, session: int) -> bool:
        """Make a session resident with the cells that it has in host memory, if any. Return False if they do not fit."""
        blocks, positions = self._swapped.pop(session, ([], range(0)))
        sequence = self._free_sequence()
        self._resident[session] = _Resident(sequence, {next(self._run_ids): positions}, positions.stop)
        if not self._make_room_for(session):
            self.free(session)
            return False
        resident = self._resident[session]
        for block in blocks:
            if block.stop <= resident.positions.start:
                continue
            if not self._cache.restore_sequence(SCRATCH, block.cells):
                self.free(session)
                return False
            self._cache.copy(SCRATCH, sequence, 0, -1)
            self._cache.remove(SCRATCH, 0)
            self.pin(sequence, 0)
            if resident.positions != positions:
                self._drop_oldest(resident)
        return True

    def _free_sequence(self) -> int:
        if len(self._resident) == SEQUENCES:
            self.swap_out(next(iter(self._resident)))
        return min(set(range(SEQUENCES)) - {other.sequence for other in self._resident.values()})

    def _make_room_for(self, session: int) -> bool:
        """Free the least recently used sessions until the latest one's cells fit, or return False if they never can.

        The target still holds those sessions, so they would be swapped in and out at every step. They draft on from their
        next tokens instead.
        """
        if self._is_bounded:
            self._trim_longest()
        if len(self._resident[session].positions) > self._capacity:
            return False
        while self._used_cells() > self._capacity:
            self.free(next(iter(self._resident)))
        return True

    def _trim_longest(self) -> None:
        """Drop the oldest cells of the longest sessions until all fit, or none has more than its window."""
        while self._used_cells() > self._capacity:
            session, longest = max(self._resident.items(), key=lambda item: len(item[1].positions))
            spare = len(longest.positions) - self._window - ROLLBACK_CELLS
            if spare <= 0:
                return
            self._resident[session] = longest.within(longest.positions.start + min(spare, TRIMMED_CELLS), longest.stop)
            self._drop_oldest(self._resident[session])

    def _drop_oldest(self, resident: _Resident) -> None:
        for sequence in (resident.sequence, _twin(resident.sequence)):
            self._cache.remove_before(sequence, resident.positions.start)

    def _used_cells(self) -> int:
        shares = defaultdict[int, list[tuple[int, int]]](list)
        for resident in self._resident.values():
            for run, cells in resident.runs.items():
                shares[run].append((cells.start, cells.stop))
        return sum(map(_union_length, shares.values()))

    def _truncate(self, sequence: int, start: int) -> None:
        self._cache.remove(sequence, start)
        if self._window:
            self._cache.remove(_twin(sequence), start)

    def _save(self, resident: _Resident) -> list[_Block]:
        """Serialise a sequence's cells, in blocks if it slides: llama.cpp omits those outside the last one's window."""
        if not self._window:  # A cache with pooled indexer keys cannot copy a part of a sequence.
            return [_Block(resident.stop, self._cache.save_sequence(resident.sequence))]
        blocks = []
        for start in resident.positions[:: self._window]:
            self._cache.copy(resident.sequence, SCRATCH, start, start + self._window)
            blocks.append(_Block(start + self._window, self._cache.save_sequence(SCRATCH)))
            self._cache.remove(SCRATCH, 0)
        return blocks


def _twin(sequence: int) -> int:
    return SCRATCH + 1 + sequence


def _union_length(intervals: list[tuple[int, int]]) -> int:
    length = covered = 0
    for start, stop in sorted(intervals):
        length += max(0, stop - max(start, covered))
        covered = max(covered, stop)
    return length
