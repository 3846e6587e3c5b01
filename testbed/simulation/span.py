"""A span that hashes instead of computing, and takes virtual time for it.

Each stage caches a hash of every token's path. It replaces the state that this hash has at its first layer with the one after
its last, by XOR. A wrong KV cache, model or layer range on any stage therefore changes the answer.
"""

import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any

import numpy as np

from dsd_core.errors import OutOfCapacity
from dsd_core.wire.hidden import DType, HiddenStates
from dsd_engine.model.block_files import BlockFile, read_blocks, write_blocks
from dsd_engine.model.interface import Output, TreeRows
from dsd_engine.model.late_inputs import InputsMissing
from dsd_engine.model.prefix_archive import Block, SavedPrefix, block_ranges
from testbed.simulation.links import FakeLinks

VOCAB_SIZE = 128
LETTERS = range(ord("a"), ord("z") + 1)
STATE_BITS = 32
"""A state travels as the signs of this many values, which survive compression."""


def extend(path: int, token: int) -> int:
    """Return the hash of a path with one more token. 0 is the empty path, and the lowest byte keeps the first token."""
    return (hash((path, token)) % (1 << 48) + 1) << 8 | (path & 0xFF if path else token)


def state_at(salt: int, layer: int, path: int) -> int:
    return (hash((path, salt, layer)) >> 16) % (1 << STATE_BITS) if layer else 0


def next_token(state: int, token: int) -> int:
    """Return the next letter of the alphabet three times out of four, so that drafts are both accepted and rejected."""
    return LETTERS[(token + 1 - LETTERS.start if state % 4 else state // 4) % len(LETTERS)]


class FakeKvCache:
    def __init__(self, span: "FakeSpan", capacity: int) -> None:
        self.capacity = capacity
        self.paths: dict[int, int] = {}
        """The path hash of each tree token."""
        self.is_prefix = self.is_on_host = False
        self.used_at = time.monotonic()
        self._span = span

    @property
    def nbytes(self) -> int:
        return 0 if self.closed else self._span.kv_bytes(self.capacity)

    @property
    def closed(self) -> bool:
        return self not in self._span.caches

    def close(self) -> None:
        self._span.caches.pop(self, None)

    def hold_only(self, paths: Sequence[int], *, is_prefix: bool) -> None:
        self.paths, self.is_prefix, self.used_at = dict(enumerate(paths, 1)), is_prefix, time.monotonic()


class FakeSpan:
    """Implements `Span`, and reports each breach of that interface as a violation."""

    states = DType.FLOAT32
    vocab_size = VOCAB_SIZE

    def __init__(self, model: Any, layers: range, machine: Any, time_factor: float = 1.0) -> None:
        self.model, self.layers = model, layers
        self.starts, self.ends = layers.start == 0, layers.stop == model.num_layers
        self.hidden_size = model.hidden_size
        self.weight_bytes = model.parts.size().span_bytes(layers)
        self.caches: dict[FakeKvCache, None] = {}
        self.linking_worker = FakeLinks(machine) if machine.world.links_workers else None
        self._machine = machine
        self._relative_time = time_factor * (len(layers) + self.ends * model.end_bytes / model.layer_bytes)

    def kv_bytes(self, tokens: int) -> int:
        return tokens * len(self.layers) * self.model.token_bytes

    def free_bytes(self) -> int:
        held = sum(cache.nbytes for cache in self.caches if not cache.is_on_host)
        return self._machine.computer.memory - self.weight_bytes - held

    def reserve(self, tokens: int) -> FakeKvCache:
        self._require_free(tokens)
        self.caches[cache := FakeKvCache(self, tokens)] = None
        return cache

    def grow(self, kv_cache: FakeKvCache, tokens: int) -> None:
        self._require_free(tokens - kv_cache.capacity)
        kv_cache.capacity = tokens

    def keep(self, kv_cache: FakeKvCache, line: Sequence[int]) -> None:
        kv_cache.hold_only([kv_cache.paths[row] for row in line], is_prefix=True)

    def resume(self, kv_cache: FakeKvCache, kept: int, tokens: int) -> None:
        self.grow(kv_cache, tokens)
        kv_cache.hold_only([kv_cache.paths[row] for row in range(1, kept + 1)], is_prefix=False)

    def copy(self, kv_cache: FakeKvCache, line: Sequence[int], tokens: int) -> FakeKvCache:
        self._machine.world.require(not kv_cache.closed, f"{self._machine.name} copies a closed KV cache")
        if not all(row in kv_cache.paths for row in line):
            raise OutOfCapacity("part of the prefix to copy was freed", "prefill it again")
        copied = self.reserve(tokens)
        copied.hold_only([kv_cache.paths[row] for row in line], is_prefix=False)
        return copied

    def compute(self, batch: Sequence[TreeRows]) -> Iterator[list[Output | InputsMissing]]:
        was_late = any(rows.late for rows in batch)
        if was_late:
            self._machine.world.require(len(batch) == 1, f"{self._machine.name} lets other sessions wait for late inputs")
            try:
                self.linking_worker.receive(batch[0])
            except InputsMissing as missing:
                yield [missing]
                return
        is_synthetic = batch[0].positions[0] == 0 and batch[0].tokens[0] == 0
        count = sum(len(rows.ids) for rows in batch)
        time.sleep(self._relative_time * self._machine.layer_seconds(count, is_synthetic=is_synthetic))
        outputs = [self._forward(rows) for rows in batch]
        if len(batch) == 1 and batch[0].feeds and (was_late or self.ends):
            self._feed(batch[0], outputs[0])
        yield outputs

    def open_archive(self) -> "FakeArchive":
        return FakeArchive(self, self._machine.computer.disk_bytes_per_second)

    def use_few_cores(self) -> None:
        """Do nothing, since it uses none."""

    def close(self) -> None:
        if self._machine.span is self:
            self._machine.span = None

    def _require_free(self, tokens: int) -> None:
        if self.kv_bytes(tokens) > self.free_bytes():
            raise OutOfCapacity(f"{tokens} more tokens do not fit the memory", "close sessions")

    def _feed(self, rows: TreeRows, output: Output) -> None:
        if self.ends:
            self.linking_worker.send(rows.feeds, int(rows.ids[-1]), [int(output.scores[-1].argmax())], None)
        else:
            self.linking_worker.send(rows.feeds, int(rows.parents[0]), rows.tokens.tolist(), output.hidden)

    def _forward(self, rows: TreeRows) -> Output:
        tokens, salt = rows.tokens.tolist(), self.model.salt
        inputs = _unpack(rows.hidden) if rows.hidden else [0] * len(tokens)
        states = [
            state ^ state_at(salt, self.layers.start, path) ^ state_at(salt, self.layers.stop, path)
            for state, path in zip(inputs, self._store(rows), strict=True)
        ]
        if not self.ends:
            return Output(_pack(states, self.hidden_size), None)
        logits = np.zeros((len(rows.asked), VOCAB_SIZE), np.float32)
        for index, row in enumerate(rows.asked):
            logits[index, next_token(states[row], tokens[row])] = 30.0
        return Output(None, logits)

    def _store(self, rows: TreeRows) -> list[int]:
        """Add the rows to their KV cache, and return their path hashes."""
        cache, machine, paths = rows.kv_cache, self._machine, []
        machine.world.require(not (cache.closed or cache.is_prefix), f"{machine.name} computes on a KV cache that it gave up")
        for row in rows.freed:
            del cache.paths[row]
        for row, parent, token in zip(rows.ids.tolist(), rows.parents.tolist(), rows.tokens.tolist(), strict=True):
            cache.paths[row] = extend(cache.paths[parent] if parent else 0, token)
            paths.append(cache.paths[row])
        machine.world.require(len(cache.paths) <= cache.capacity, f"a session at {machine.name} exceeds its reservation")
        cache.used_at = time.monotonic()
        if first_token := paths[0] & 0xFF:
            machine.prompted_at[first_token] = cache.used_at
            machine.computed_rows += len(paths)
            machine.world.rows_of(self.model).note(self.layers, paths)
        return paths


def _pack(states: Sequence[int], width: int) -> HiddenStates:
    values = np.zeros((len(states), width), np.float32)
    values[:, :STATE_BITS] = np.unpackbits(np.array(states, np.uint32).view(np.uint8)).reshape(-1, STATE_BITS) - 0.5
    return HiddenStates(DType.FLOAT32, len(states), width, values.tobytes())


def _unpack(hidden: HiddenStates) -> list[int]:
    values = np.frombuffer(hidden.data, np.float32).reshape(hidden.rows, hidden.width)
    return np.packbits(values[:, :STATE_BITS] > 0).view(np.uint32).tolist()


class FakeArchive:
    """Implements `PrefixArchive` with real files, of eight bytes per token. They take as long as the KV cache would."""

    layout = "path hashes"

    def __init__(self, span: FakeSpan, disk_bytes_per_second: float) -> None:
        self._span, self._disk_bytes_per_second = span, disk_bytes_per_second

    def describe(self, kv_cache: FakeKvCache, line: Sequence[int]) -> SavedPrefix:
        blocks = (Block("kv", start, stop, 8 * (stop - start)) for start, stop in block_ranges(len(line)))
        return SavedPrefix(len(line), tuple(blocks))

    def write(self, kv_cache: FakeKvCache, line: Sequence[int], paths: Mapping[Block, str]):
        blocks = {path: [kv_cache.paths.get(row) for row in line[block.start : block.stop]] for block, path in paths.items()}
        if kv_cache.closed or any(None in hashes for hashes in blocks.values()):
            return None
        files = [(path, np.array(hashes, np.int64)) for path, hashes in blocks.items()]
        return self._after_transfer(sum(map(len, blocks.values())), lambda: write_blocks(files))

    def move_to_host(self, kv_cache: FakeKvCache) -> bool:
        kv_cache.is_on_host = True
        return True

    def read(self, saved: SavedPrefix, files: Sequence[BlockFile]):
        def restore() -> FakeKvCache:
            paths = np.concatenate(read_blocks(files)).view(np.int64).tolist()
            cache = self._span.reserve(saved.length)
            cache.hold_only(paths, is_prefix=True)
            return cache

        return self._after_transfer(saved.length, restore)

    def _after_transfer(self, tokens: int, finish: Callable[[], Any]) -> Callable[[], Any]:
        done_at = time.monotonic() + self._span.kv_bytes(tokens) / self._disk_bytes_per_second
        return lambda: finish() if time.monotonic() >= done_at else None
