"""The prefixes that the worker holds in host memory as blocks, and their way to and from files (`../requests.py`)."""

from collections.abc import Callable
from functools import partial

from dsd_core.backends.llama_cpp.ipc.messages import Message, RequestHandler
from dsd_core.backends.llama_cpp.ipc.requests import (
    Free,
    PollBlocks,
    ReadBlocks,
    RestoreStates,
    SaveStates,
    SwapIn,
    SwapOut,
    WriteBlocks,
)
from dsd_core.backends.llama_cpp.worker.kv_cache import KvCache, State
from dsd_core.backends.llama_cpp.worker.recurrent_cache import restore_states, save_states
from dsd_core.model.block_files import Background, BlockFile, read_blocks, write_blocks


class SavedPrefixes:
    """Saved prefixes by their ids. `cache` returns the current KV cache, and a sequence of it that belongs to no session."""

    def __init__(self, cache: Callable[[], tuple[KvCache, int]]) -> None:
        self._cache = cache
        self._blocks: dict[int, list[State]] = {}
        self._writing: dict[int, Background[list[str]]] = {}
        self._reading: dict[int, Background[list[State]]] = {}

    def answers(self) -> dict[str, RequestHandler]:
        return {
            SwapOut.KIND: self._swap_out,
            SwapIn.KIND: self._swap_in,
            SaveStates.KIND: self._save_states,
            RestoreStates.KIND: self._restore_states,
            Free.KIND: self._free,
            WriteBlocks.KIND: self._write,
            ReadBlocks.KIND: self._read,
            PollBlocks.KIND: self._poll,
        }

    def _swap_out(self, message: Message) -> Message:
        request, (cache, spare) = SwapOut.of(message), self._cache()
        blocks = []
        for start in range(0, request.length, request.block_tokens):
            cache.copy(request.sequence, spare, start, start + request.block_tokens)
            blocks.append(cache.save_sequence(spare))
            cache.remove(spare, 0)
        return self._store(request.number, blocks)

    def _swap_in(self, message: Message) -> Message:
        request, (cache, spare) = SwapIn.of(message), self._cache()
        for block in self._blocks[request.number][: -(-request.length // request.block_tokens)]:
            if not cache.write(min(request.block_tokens, request.length), partial(cache.restore_sequence, spare, block)):
                raise MemoryError("the KV cache has no free cells for a swapped-out prefix")
            for sequence in request.sequences:
                cache.copy(spare, sequence, 0, request.length)
            cache.remove(spare, 0)
        return Message("done")

    def _save_states(self, message: Message) -> Message:
        request = SaveStates.of(message)
        return self._store(request.number, save_states(self._cache()[0], request))

    def _restore_states(self, message: Message) -> Message:
        request = RestoreStates.of(message)
        restore_states(self._cache()[0], self._blocks[request.number], request)
        return Message("done")

    def _store(self, number: int, blocks: list[State]) -> Message:
        self._blocks[number] = blocks
        return Message("done", {"sizes": [block.nbytes for block in blocks]})

    def _free(self, message: Message) -> Message:
        number = Free.of(message).number
        for held in (self._blocks, self._writing, self._reading):
            held.pop(number, None)
        return Message("done")

    def _write(self, message: Message) -> Message:
        request = WriteBlocks.of(message)
        blocks = [(path, self._blocks[request.number][index]) for index, path in request.paths]
        self._writing[request.number] = Background(partial(write_blocks, blocks))
        return Message("done")

    def _read(self, message: Message) -> Message:
        request = ReadBlocks.of(message)
        self._reading[request.number] = Background(partial(read_blocks, [BlockFile(*file) for file in request.files]))
        return Message("done")

    def _poll(self, message: Message) -> Message:
        number = PollBlocks.of(message).number
        if number not in self._reading:
            return Message("polled", {"digests": self._writing[number].poll()})
        if (blocks := self._reading[number].poll()) is None:
            return Message("polled", {"digests": None})
        del self._reading[number]
        self._blocks[number] = blocks
        return Message("polled", {"digests": []})
