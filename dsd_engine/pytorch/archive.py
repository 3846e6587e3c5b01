"""The PyTorch backend's cached prefixes as blocks on disk. A block has each layer's KV cache [heads, tokens, width]."""

from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager
from functools import partial

import torch

from dsd_engine.model.block_files import Background, BlockFile, read_blocks, write_blocks
from dsd_engine.model.interface import SessionKvCache
from dsd_engine.model.prefix_archive import Block, Poll, SavedPrefix, block_ranges
from dsd_engine.pytorch.kv_cache import KvLayout, KvStore

Guard = Callable[[], AbstractContextManager[None]]


class TorchArchive:
    """Implements `PrefixArchive`. `reserve` allocates a KV cache on the span's device, and `guard` handles its errors."""

    def __init__(self, kv_layout: KvLayout, reserve: Callable[[int], KvStore], guard: Guard) -> None:
        self.layout = f"PyTorch {torch.__version__} {_name(kv_layout)}"
        self._kv_layout = kv_layout
        self._reserve = reserve
        self._guard = guard

    def describe(self, kv_cache: SessionKvCache, line: Sequence[int]) -> SavedPrefix | None:
        ranges, nbytes = block_ranges(len(line)), self._kv_layout.nbytes
        return SavedPrefix(len(line), tuple(Block("kv", start, stop, nbytes(stop - start)) for start, stop in ranges))

    def write(self, kv_cache: SessionKvCache, line: Sequence[int], paths: Mapping[Block, str]) -> Poll[list[BlockFile]] | None:
        assert isinstance(kv_cache, KvStore), "the KV cache belongs to this backend"
        parts = {path: line[block.start : block.stop] for block, path in paths.items()}
        if kv_cache.closed or not all(map(kv_cache.tree.has, parts.values())):
            return None
        with self._guard():
            blocks = [(path, kv_cache.read_tokens(rows).view(torch.uint8).numpy()) for path, rows in parts.items()]
        return Background(partial(write_blocks, blocks)).poll

    def move_to_host(self, kv_cache: SessionKvCache) -> bool:
        assert isinstance(kv_cache, KvStore), "the KV cache belongs to this backend"
        with self._guard():
            return kv_cache.move_to_host()

    def read(self, saved: SavedPrefix, files: Sequence[BlockFile]) -> Poll[SessionKvCache]:
        reading = Background(partial(read_blocks, files))

        def poll() -> KvStore | None:
            if (blocks := reading.poll()) is None:
                return None
            store, layout = self._reserve(saved.length), self._kv_layout
            with self._guard():
                for block, data in zip(saved.blocks, blocks, strict=True):
                    values = torch.from_numpy(data).view(layout.dtype).flatten()
                    store.write_slots(block.start, block.stop - block.start, values)
            store.tree.begin(saved.length)
            return store

        return poll


def _name(layout: KvLayout) -> str:
    """Name a layout. Stored prefixes are found by this text, so that of equal layers must not change."""
    heads, keys, _ = layout.shapes[0]
    if set(layout.shapes) != {(heads, keys, keys)}:
        return repr(layout)
    return f"KvLayout(layers={len(layout.shapes)}, heads={heads}, head_dim={keys}, dtype={layout.dtype})"
