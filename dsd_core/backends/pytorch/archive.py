"""The PyTorch backend's cached prefixes as blocks on disk. A block is [layers, 2 (keys, values), heads, tokens, head_dim]."""

from collections.abc import Callable, Mapping, Sequence
from functools import partial

import torch

from dsd_core.backends.pytorch.kv_cache import KvLayout, KvStore
from dsd_core.model.block_files import Background, BlockFile, Bytes, read_blocks, write_blocks
from dsd_core.model.interface import SessionKvCache
from dsd_core.model.prefix_archive import Block, Poll, SavedPrefix, block_ranges


class _Export:
    def __init__(self, saved: SavedPrefix, blocks: list[Bytes]) -> None:
        self.saved = saved
        self._blocks = blocks

    def write(self, paths: Mapping[int, str]) -> Poll[Mapping[int, str]]:
        blocks = [(path, self._blocks[index]) for index, path in paths.items()]
        return Background(lambda: dict(zip(paths, write_blocks(blocks), strict=True))).poll

    def close(self) -> None:
        self._blocks = []


class TorchArchive:
    """Implements `PrefixArchive`. `reserve` allocates a KV cache on the span's device."""

    def __init__(self, kv_layout: KvLayout, reserve: Callable[[int], KvStore]) -> None:
        self.layout = f"PyTorch {torch.__version__} {kv_layout}"
        self._kv_layout = kv_layout
        self._reserve = reserve

    def export(self, kv_cache: SessionKvCache, length: int) -> _Export | None:
        assert isinstance(kv_cache, KvStore), "the KV cache belongs to this backend"
        if kv_cache.closed:
            return None
        ranges = block_ranges(length)
        blocks = [kv_cache.read_tokens(range(start + 1, stop + 1)).view(torch.uint8).numpy() for start, stop in ranges]
        kv_cache.close()
        described = (Block("kv", start, stop, block.nbytes) for (start, stop), block in zip(ranges, blocks, strict=True))
        return _Export(SavedPrefix(length, tuple(described)), blocks)

    def read(self, saved: SavedPrefix, files: Sequence[BlockFile]) -> Poll[SessionKvCache]:
        reading = Background(partial(read_blocks, files))

        def poll() -> KvStore | None:
            if (blocks := reading.poll()) is None:
                return None
            store, layout = self._reserve(saved.length), self._kv_layout
            for block, data in zip(saved.blocks, blocks, strict=True):
                values = torch.from_numpy(data).view(layout.dtype)
                store.write_slots(block.start, values.reshape(layout.layers, 2, layout.heads, -1, layout.head_dim))
            store.tree.begin(saved.length)
            return store

        return poll
