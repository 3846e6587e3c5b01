"""The prefixes that the worker holds in host memory as blocks, and their way to and from files (`../ipc/requests.py`)."""

from collections.abc import Callable, Sequence
from dataclasses import astuple
from functools import partial
from itertools import groupby

from dsd_engine.llama_cpp.ipc.messages import Message, RequestHandler
from dsd_engine.llama_cpp.ipc.replies import PolledBlocks, SavedBlocks, reply_with
from dsd_engine.llama_cpp.ipc.requests import (
    CELLS,
    HELD,
    STATE,
    Free,
    PollBlocks,
    ReadBlocks,
    RestoreStates,
    RestoreWindow,
    SaveBlocks,
    SaveStates,
    SaveWindow,
    SwapIn,
    SwapOut,
    WriteBlocks,
)
from dsd_engine.llama_cpp.worker.cell_blocks import restore_cells, save_cells
from dsd_engine.llama_cpp.worker.kv_cache import PARTIAL_ONLY, KvCache, State
from dsd_engine.llama_cpp.worker.recurrent_cache import restore_states, save_states
from dsd_engine.model.block_files import Background, BlockFile, read_blocks, write_blocks
from dsd_engine.model.prefix_archive import block_ranges


class SavedPrefixes:
    """Saved prefixes by their ids. `cache` returns the current KV cache, and a sequence of it that belongs to no session."""

    def __init__(self, cache: Callable[[], tuple[KvCache, int]], window: Callable[[], int]) -> None:
        self._cache = cache
        self._window = window
        self._blocks: dict[int, Sequence[State]] = {}
        self._writing: dict[int, Background[list[BlockFile]]] = {}
        self._reading: dict[int, Background[Sequence[State]]] = {}

    def answers(self) -> dict[str, RequestHandler]:
        return {
            SwapOut.KIND: self._swap_out,
            SwapIn.KIND: self._swap_in,
            SaveWindow.KIND: self._save_window,
            RestoreWindow.KIND: self._restore_window,
            SaveStates.KIND: self._save_states,
            RestoreStates.KIND: self._restore_states,
            SaveBlocks.KIND: self._save_blocks,
            Free.KIND: self._free,
            WriteBlocks.KIND: self._write,
            ReadBlocks.KIND: self._read,
            PollBlocks.KIND: self._poll,
        }

    def _swap_out(self, message: Message) -> Message:
        request, (cache, spare) = SwapOut.of(message), self._cache()
        ranges = block_ranges(request.length, request.block_tokens)[request.start // request.block_tokens :]
        blocks = save_cells(cache, request.sequence, ranges, spare, self._window())
        return self._store(request.number, [*self._blocks.get(request.number, ()), *blocks])

    def _swap_in(self, message: Message) -> Message:
        request, (cache, spare) = SwapIn.of(message), self._cache()
        blocks = self._blocks[request.number][
            request.start // request.block_tokens : -(-request.length // request.block_tokens)
        ]
        restore_cells(cache, blocks, request.block_tokens, request.sequences, request.length, spare)
        return Message("done")

    def _save_window(self, message: Message) -> Message:
        request, (cache, spare), blocks = SaveWindow.of(message), self._cache(), []
        with cache.batching():
            for start, stop in request.ranges:
                cache.copy(request.sequence, spare, start, stop)
                blocks.append(cache.save_sequence(spare, PARTIAL_ONLY))
                cache.remove(spare, 0)
        return self._store(request.number, blocks)

    def _restore_window(self, message: Message) -> Message:
        request, (cache, spare) = RestoreWindow.of(message), self._cache()
        for block in self._blocks[request.number]:
            with cache.batching():
                if not cache.restore_sequence(spare, block, PARTIAL_ONLY):
                    raise MemoryError("the sliding-window layers have no free cells")
            for sequence, stop in request.lengths:
                cache.copy(spare, sequence, 0, stop)
            cache.remove(spare, 0)
        return Message("done")

    def _save_blocks(self, message: Message) -> Message:
        request, (cache, spare) = SaveBlocks.of(message), self._cache()
        blocks = []
        for (part, sequence), alike in groupby(request.parts, key=lambda each: (each[0], each[1])):
            ranges = [(start, stop) for *_, start, stop in alike]
            if part == CELLS:
                blocks += save_cells(
                    cache, sequence, ranges, spare if request.unused is None else request.unused, self._window()
                )
            elif part == HELD:
                blocks += [block for start, stop in ranges for block in self._blocks[sequence][start:stop]]
            else:
                blocks += [cache.save_sequence(sequence, PARTIAL_ONLY if part == STATE else 0) for _ in ranges]
        return self._store(request.number, blocks)

    def _save_states(self, message: Message) -> Message:
        request = SaveStates.of(message)
        return self._store(request.number, save_states(self._cache()[0], request))

    def _restore_states(self, message: Message) -> Message:
        request = RestoreStates.of(message)
        restore_states(self._cache()[0], self._blocks[request.number], request)
        return Message("done")

    def _store(self, number: int, blocks: list[State]) -> Message:
        self._blocks[number] = blocks
        return reply_with(SavedBlocks([block.nbytes for block in blocks]))

    def _free(self, message: Message) -> Message:
        number = Free.of(message).number
        for held in (self._blocks, self._writing, self._reading):
            held.pop(number, None)
        return Message("done")

    def _write(self, message: Message) -> Message:
        request = WriteBlocks.of(message)
        blocks = [(path, self._blocks[request.number][index]) for index, path in request.paths]
        self._writing[request.job] = Background(partial(write_blocks, blocks))
        return Message("done")

    def _read(self, message: Message) -> Message:
        request = ReadBlocks.of(message)
        self._reading[request.number] = Background(partial(read_blocks, [BlockFile(*file) for file in request.files]))
        return Message("done")

    def _poll(self, message: Message) -> Message:
        number = PollBlocks.of(message).number
        if number not in self._reading:
            files = self._writing[number].poll()
            return reply_with(PolledBlocks(None if files is None else [astuple(file) for file in files]))
        if (blocks := self._reading[number].poll()) is None:
            return reply_with(PolledBlocks(None))
        del self._reading[number]
        self._blocks[number] = blocks
        return reply_with(PolledBlocks([]))
