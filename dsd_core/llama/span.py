r"""Layers of a GGUF model, computed by llama.cpp in a process of its own.

    LlamaSpan --rows--> Sequences: which sequences they go into --passes--> worker process (context.py)
             \--reserve--> LlamaMemory: one session's part of the cache

All sessions share one cache of cells. It takes its memory at once, and is slower the more of it is in use, so its size follows
what sessions have reserved. What is kept of a session that has ended stays there until somebody else computes; then the worker
process holds it as bytes.
"""

import os
from collections import deque
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from itertools import count
from typing import Any

import numpy as np
from numpy.typing import NDArray

from dsd_core.errors import DsdError, OutOfCapacity, PeerLost, ProtocolError, TimedOut, UnsupportedModel
from dsd_core.gguf.span_file import SpanFile
from dsd_core.llama.branches import Branches, Row
from dsd_core.llama.context import COPY, REMOVE, part_of
from dsd_core.llama.cpu_turns import usable_cores
from dsd_core.llama.devices import CPU, choose, devices_in
from dsd_core.llama.messages import Message
from dsd_core.llama.process import PATIENCE, WorkerProcess
from dsd_core.llama.sequences import Operation, Pass, Remove, Sequences
from dsd_core.llama.session_frame import Inputs, SessionFrame, hidden_of, tokens_of
from dsd_core.llama.session_memory import REMEMBERED, LlamaMemory
from dsd_core.model.file_stamp import file_stamp, require_unchanged
from dsd_core.model.interface import Output, SessionMemory, TreeRows
from dsd_core.model.memory import available_bytes
from dsd_core.wire.hidden import DType

FIRST_CELLS = 4096
"""Positions that the cache has room for at first, and again when the last session has gone."""
LEAST_CELLS = 512
"""The fewest that it begins with, where there is no room for more."""
CELL_STEP = 256
"""Positions by which the cache grows. The library rounds up to a multiple of them."""

FEW_SEQUENCES, ALL_SEQUENCES = 64, 254
"""Sequences of a context, at first and where there are many sessions. The library keeps room for the scores of each. It has 256
at most, and two are the worker's own."""
SEQUENCES_A_SESSION = 4
"""Sequences for each session, below which there are too few."""
MOST_SESSIONS = ALL_SEQUENCES // 2
"""The most sessions. Where layers slide each takes two sequences."""

SLOWEST_DISK = 20e6
"""Bytes a second that weights come in at from the slowest disk. A worker has time for that when it loads them."""

BYTES_A_CORE = 8 << 20
"""Bytes of weights for each core that is used. With fewer to read and multiply, cores spend longer waiting for each other than
they save."""


class LlamaSpan:
    """Implements `Span`."""

    def __init__(self, file: SpanFile, device: str = "auto", *, deterministic: bool = False) -> None:
        """Starts the process and loads the file. Raises UsageError, InvalidWeights, UnsupportedModel or OutOfCapacity."""
        self.layers = file.layers
        self.starts = file.layers.start == 0
        self.ends = file.layers.stop == file.num_layers
        self.hidden_size = file.hidden_size
        self.vocab_size = file.vocab_size
        self.weight_bytes = file.weight_bytes
        self.states = DType.FLOAT32
        self._file = file
        self._stamp = file_stamp(file.path)
        self._device = device
        self._deterministic = deterministic
        self._threads = _threads()
        self._memories: list[LlamaMemory] = []
        """That are in the cache."""
        self._stored: list[LlamaMemory] = []
        """That the worker holds as bytes."""
        self._numbers = count()
        self._start()

    def kv_bytes(self, nodes: int) -> int:
        return nodes * self._file.position_bytes

    def room(self) -> int | None:
        """What sessions can have for certain: half of what is free and what the cache takes. While it grows, what was in it is
        kept in the other half."""
        free = available_bytes() if self._free_bytes is None else self._free_bytes
        return None if free is None else max(0, (free + self.kv_bytes(self._cells)) // 2 - self.kv_bytes(self._reserved))

    def reserve(self, nodes: int) -> SessionMemory:
        """Raises OutOfCapacity. If llama.cpp has ended, it is started anew first."""
        if self._worker.ended:
            require_unchanged(self._file.path, self._stamp)
            self.close()
            self._start()
        self._make_room(nodes)
        memory = LlamaMemory(self._sequences.open(nodes), self.kv_bytes(nodes), self._release)
        self._memories.append(memory)
        return memory

    def grow(self, memory: SessionMemory, nodes: int) -> None:
        """As in `Span`, like the next three. These also raise PeerLost, if llama.cpp has ended, or ends."""
        own = _open(memory)
        self._make_room(nodes - own.capacity, sessions=0)
        own.resize(nodes, self.kv_bytes(nodes))

    def keep(self, memory: SessionMemory, line: Sequence[int]) -> None:
        """Keeps nothing if some of the line has left the cache for other branches."""
        own = _open(memory)
        if not line or not _are_cached(own, line):
            return own.close()
        self._sequences.keep(own.branches, line)
        own.keep(len(line), self.kv_bytes(len(line)))
        self._shrink()

    def resume(self, memory: SessionMemory, kept: int, nodes: int) -> None:
        own = _open(memory)
        if own.stored is None:
            self._resume_in_cache(own, kept, nodes)
            return
        stored, branches = own.stored, self._bring_back(own, kept, nodes)
        self._stored.remove(own)
        self._memories.append(own)
        own.resume(branches, self.kv_bytes(nodes))
        self._ask("forget", number=stored)

    def copy(self, memory: SessionMemory, line: Sequence[int], nodes: int) -> SessionMemory:
        """Nodes that are in the cache are there once for all that begin with them."""
        source = _open(memory)
        self._make_room(nodes)
        if source.closed or (source.stored is None and not _are_cached(source, line)):
            raise OutOfCapacity("some of what was to be copied has left the cache; read it again")
        if source.stored is None:
            branches = self._sequences.copy_line(source.branches, line, nodes)
        else:
            branches = self._bring_back(source, len(line), nodes)
        copied = LlamaMemory(branches, self.kv_bytes(nodes), self._release)
        self._memories.append(copied)
        return copied

    def compute(self, batch: Sequence[TreeRows]) -> Iterator[Sequence[Output | DsdError]]:
        """As in `Span`. Raises PeerLost or TimedOut if llama.cpp ends; all sessions are closed then."""
        self._put_kept_away()
        frames = deque([self._begin(rows) for rows in batch])
        running = {frame.branches: frame for frame in frames if isinstance(frame, SessionFrame)}
        arrivals = [frame.arrival for frame in running.values()]
        try:
            for planned in self._sequences.plan(arrivals, rows=self._most_rows, asked=self._most_asked):
                self._run(planned, running)
                if results := self._results(frames):
                    yield results
            if results := self._results(frames):  # what was wrong from the start, or turned out to be
                yield results
        finally:
            for frame in frames:  # whoever asked stopped listening
                self._discard(frame)

    def use_few_cores(self) -> None:
        self._threads = max(1, min(self._threads, self.weight_bytes // BYTES_A_CORE))
        self._ask("threads", threads=self._threads)

    def close(self) -> None:
        self._lose_all()
        self._worker.close()

    def _start(self) -> None:
        """A new process, and a cache with nobody in it."""
        self._worker = WorkerProcess.start()
        try:
            self._load()
            self._cells, cells = 0, FIRST_CELLS
            while cells > LEAST_CELLS and not self._fits(cells):
                cells //= 2
            self._empty_cache(cells)
            if self._deterministic:
                self._ask("check")
        except PeerLost as error:  # an assert: the file is not what the library expects
            self._worker.close()
            what, layers = str(error).rpartition("; ")[0], f"{self.layers.start}:{self.layers.stop}"
            raise UnsupportedModel(f"layers {layers} cannot be served: {what}; choose others") from error
        except BaseException:
            self._worker.close()
            raise

    def _load(self) -> None:
        """Raises OutOfCapacity before it reads."""
        file = self._file
        device = choose(devices_in(self._worker.ask("devices")), self._device)
        free = available_bytes() if device.kind == CPU else device.free_bytes
        if free is not None and file.weight_bytes > free:
            layers = f"{self.layers.start}:{self.layers.stop}"
            raise OutOfCapacity(f"layers {layers} need {file.weight_bytes} bytes and {free} are free; serve fewer layers")
        loaded = self._worker.ask(
            "load",
            patience=PATIENCE + file.weight_bytes / SLOWEST_DISK,
            path=str(file.path),
            entry=file.entry,
            exit=file.exit,
            ends=self.ends,
            device=device.name,
            threads=self._threads,
            deterministic=self._deterministic,
        )
        self._window: int = loaded.fields["window"]
        self._free_bytes: int | None = loaded.fields["free"]

    def _begin(self, rows: TreeRows) -> SessionFrame | DsdError:
        """Take note of what was freed, and of the rows if nothing is wrong with them."""
        memory = rows.memory
        assert isinstance(memory, LlamaMemory), "it was reserved here"
        if memory.closed:
            return PeerLost("the session's keys and values are gone; open it again")
        self._sequences.free(memory.branches, rows.freed)
        try:
            inputs = tokens_of(rows, self.vocab_size) if self.starts else hidden_of(rows, self.hidden_size)
            memory.branches.check(rows.nodes.tolist(), rows.parents.tolist())
        except (ProtocolError, OutOfCapacity) as error:
            return error
        memory.remember(inputs)
        return SessionFrame(rows, memory, inputs, ends=self.ends)

    def _run(self, planned: Pass, frames: Mapping[Branches, SessionFrame]) -> None:
        """Compute a pass, and give each session what came of its rows."""
        rows = planned.rows
        marks = [row.is_asked or not self.ends for row in rows]
        reply = self._ask(
            "compute",
            np.array([_packed(operation) for operation in planned.operations], np.int32).reshape(-1, 5),
            np.array([row.position for row in rows], np.int32),
            np.array([len(row.sequences) for row in rows], np.int32),
            np.array([sequence for row in rows for sequence in row.sequences], np.int32),
            np.array(marks, np.int8),
            _inputs_of(rows, frames),
        )
        _hand_out(reply.arrays[0], rows, marks, frames)

    def _results(self, frames: deque[SessionFrame | DsdError]) -> list[Output | DsdError]:
        """Of those that are done, up to the first that is not. They leave the queue."""
        results = []
        while frames and (isinstance(frames[0], DsdError) or frames[0].is_done):
            results.append(self._result(frames.popleft()))
        return results

    def _result(self, frame: SessionFrame | DsdError) -> Output | DsdError:
        if isinstance(frame, DsdError):
            return frame
        if frame.branches.is_lost:
            self._discard(frame)
            return OutOfCapacity(f"branches of more than {REMEMBERED} nodes take turns; free some, or open a session for each")
        try:
            return frame.result()
        except UnsupportedModel as error:
            self._discard(frame)
            self._clean()
            return error

    def _discard(self, frame: SessionFrame | DsdError) -> None:
        """Keep nothing of a session's rows."""
        if isinstance(frame, SessionFrame):
            frame.branches.waiting = []
            self._sequences.free(frame.branches, frame.arrival.nodes)

    def _ask(self, kind: str, *arrays: NDArray[Any], **fields: Any) -> Message:
        try:
            return self._worker.ask(kind, *arrays, **fields)
        except (PeerLost, TimedOut):
            self._lose_all()
            raise

    def _lose_all(self) -> None:
        for memory in (*self._memories, *self._stored):
            memory.lose()
        self._memories, self._stored = [], []

    # -- what is kept --------------------------------------------------------------------------------------------------

    def _resume_in_cache(self, memory: LlamaMemory, kept: int, nodes: int) -> None:
        memory.is_kept = False  # else it would make room for itself
        try:
            self._make_room(nodes - memory.capacity, sessions=0)
        except OutOfCapacity:
            memory.is_kept = True
            raise
        self._sequences.cut(memory.branches, kept)
        memory.resize(nodes, self.kv_bytes(nodes))

    def _put_kept_away(self) -> None:
        for memory in [each for each in self._memories if each.is_kept]:
            self._put_away(memory)

    def _put_away(self, memory: LlamaMemory) -> None:
        """Out of the cache, where its cells slow everybody. If there is no memory for its bytes it is gone."""
        free = available_bytes()
        if free is not None and memory.nbytes > free:
            return memory.close()
        self._run(self._sequences.settle(), {})
        number = next(self._numbers)
        reply = self._ask("put away", number=number, sequence=memory.last, length=memory.capacity)
        self._memories.remove(memory)
        self._stored.append(memory)
        self._sequences.close(memory.branches)
        memory.put_away(number, reply.fields["nbytes"])

    def _bring_back(self, memory: LlamaMemory, kept: int, nodes: int) -> Branches:
        """The first nodes of a line that is held as bytes, for another session. The bytes stay. Raises OutOfCapacity."""
        part = part_of(self._window)
        self._make_room(max(nodes, min(memory.capacity, -(-kept // part) * part)))  # only whole parts can be read
        branches = self._sequences.open_line(nodes, kept)
        if kept:
            self._run(self._sequences.settle(), {})
            sequences = [branches.nodes[kept].sequence, *([] if branches.guard is None else [branches.guard])]
            self._ask("bring back", number=memory.stored, sequences=sequences, length=kept)
        return branches

    # -- the cache's size ----------------------------------------------------------------------------------------------

    @property
    def _reserved(self) -> int:
        """Nodes that sessions may have."""
        return sum(memory.capacity for memory in self._memories)

    def _make_room(self, nodes: int, sessions: int = 1) -> None:
        """Let the cache have room for so many more nodes and sessions. Raises OutOfCapacity."""
        needed, sequences = self._needs(nodes, sessions)
        if needed > self._cells or sequences > self._sequences.count or len(self._memories) + sessions > MOST_SESSIONS:
            self._put_kept_away()
            needed, sequences = self._needs(nodes, sessions)
        if len(self._memories) + sessions > MOST_SESSIONS:
            raise OutOfCapacity(f"{MOST_SESSIONS} sessions are open, and llama.cpp has no sequences for more; ask another node")
        if needed <= self._cells and sequences == self._sequences.count:
            return
        if needed > self._cells and not self._fits(needed):
            raise OutOfCapacity(f"{nodes} positions need {self.kv_bytes(nodes)} bytes, more than is left; ask for fewer")
        # Twice as much as before, so that it is not moved for each session that comes.
        cells = max(needed, self._cells)
        if needed > self._cells and self._fits(2 * self._cells):
            cells = max(needed, 2 * self._cells)
        self._resize(cells, sequences)
        self._sequences.grow(sequences)

    def _needs(self, nodes: int, sessions: int) -> tuple[int, int]:
        """Cells and sequences, with so many more nodes and sessions."""
        slack = CELL_STEP if self._deterministic else 0  # a full append-only cache would be compacted at every pass
        cells = -(-(self._reserved + nodes + slack) // CELL_STEP) * CELL_STEP
        are_few = (len(self._memories) + sessions) * SEQUENCES_A_SESSION > self._sequences.count
        return cells, ALL_SEQUENCES if are_few else self._sequences.count

    def _fits(self, cells: int) -> bool:
        """The old cache is gone before the new one comes, but what was in it is kept in between."""
        free = available_bytes() if self._free_bytes is None else self._free_bytes
        return free is None or self.kv_bytes(cells + self._reserved) <= free + self.kv_bytes(self._cells)

    def _release(self, memory: LlamaMemory) -> None:
        if memory.stored is not None:
            self._stored.remove(memory)
            with suppress(DsdError):  # it is gone in any case
                self._ask("forget", number=memory.stored)
            return
        self._memories.remove(memory)
        self._sequences.close(memory.branches)
        self._shrink()

    def _shrink(self) -> None:
        """The last session to go leaves a small cache."""
        if not all(memory.is_kept for memory in self._memories):
            return
        wanted = max(FIRST_CELLS, 2 * self._needs(0, 0)[0])
        with suppress(DsdError):  # the next session finds out
            if self._memories and self._cells > 2 * wanted:
                self._resize(wanted, self._sequences.count)
            elif not self._memories and (self._cells, self._sequences.count) > (FIRST_CELLS, FEW_SEQUENCES):
                self._empty_cache(FIRST_CELLS)

    def _empty_cache(self, cells: int) -> None:
        self._resize(cells, FEW_SEQUENCES, empty=True)
        self._sequences = Sequences(FEW_SEQUENCES, remembered=REMEMBERED, window=self._window)

    def _clean(self) -> None:
        """Numbers that are not finite spoil other rows even where these do not look: leave them behind."""
        self._run(Pass(self._sequences.take_due(), []), {})
        self._resize(self._cells, self._sequences.count)

    def _resize(self, cells: int, sequences: int, *, empty: bool = False) -> None:
        reply = self._ask("resize", cells=cells, sequences=sequences, empty=empty)
        self._cells = cells
        self._most_rows, self._most_asked = reply.fields["rows"], reply.fields["asked"]
        self._free_bytes = reply.fields["free"]


def _threads() -> int:
    """OMP_NUM_THREADS as for other libraries, else the cores that we may use."""
    named = os.environ.get("OMP_NUM_THREADS", "")
    if named.isdecimal() and int(named):
        return int(named)
    return len(usable_cores())


def _open(memory: SessionMemory) -> LlamaMemory:
    """Raises PeerLost if it is gone."""
    assert isinstance(memory, LlamaMemory), "it was reserved here"
    if memory.closed:
        raise PeerLost("the session's keys and values are gone; open it again")
    return memory


def _are_cached(memory: LlamaMemory, line: Sequence[int]) -> bool:
    nodes = memory.branches.nodes
    return all(node in nodes and nodes[node].cached for node in line)


def _packed(operation: Operation) -> tuple[int, int, int, int, int]:
    if isinstance(operation, Remove):
        return REMOVE, operation.sequence, operation.start, 0, 0
    return COPY, operation.source, operation.target, operation.start, operation.stop


def _inputs_of(rows: Sequence[Row], frames: Mapping[Branches, SessionFrame]) -> Inputs:
    """What the rows of a pass are made of, in their order."""
    places: dict[Branches, list[int]] = {}
    for place, row in enumerate(rows):
        places.setdefault(row.branches, []).append(place)
    parts = [frames[branches].inputs_of([rows[place] for place in of_it]) for branches, of_it in places.items()]
    if len(parts) == 1:
        return parts[0]
    inputs: Inputs = np.empty((len(rows), *parts[0].shape[1:]), parts[0].dtype) if parts else np.empty(0, np.int32)
    for part, of_it in zip(parts, places.values(), strict=True):
        inputs[of_it] = part
    return inputs


def _hand_out(
    output: NDArray[np.float32], rows: Sequence[Row], marks: Sequence[bool], frames: Mapping[Branches, SessionFrame]
) -> None:
    """`output` has a row for each that is marked. What was only computed again is nobody's."""
    shares: dict[Branches, tuple[list[Row], list[int]]] = {}
    place = 0
    for row, is_marked in zip(rows, marks, strict=True):
        if row.index is not None:
            new_rows, places = shares.setdefault(row.branches, ([], []))
            new_rows.append(row)
            places += [place] * is_marked
        place += is_marked
    for branches, (new_rows, places) in shares.items():
        frames[branches].take(new_rows, output if len(places) == len(output) else output[places])
