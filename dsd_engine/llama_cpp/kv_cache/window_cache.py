"""A session's KV cache on a span whose sliding-window layers evict old tokens."""

from collections.abc import Callable
from dataclasses import dataclass

from dsd_engine.llama_cpp.kv_cache.branches import SessionTree
from dsd_engine.llama_cpp.kv_cache.session_kv import LlamaSessionCache
from dsd_engine.model.prefix_archive import Block
from dsd_engine.model.replay import CheckpointingCache


@dataclass(frozen=True, slots=True)
class WindowCheckpoint:
    """The sliding layers' cells at consecutive positions, which the worker holds in host memory under the id `number`."""

    blocks: tuple[Block, ...]
    number: int

    @property
    def start(self) -> int:
        return self.blocks[0].start

    @property
    def stop(self) -> int:
        return self.blocks[-1].stop


class WindowedCache(LlamaSessionCache, CheckpointingCache):
    def __init__(self, branches: SessionTree, nbytes: int, release: Callable[[LlamaSessionCache], None]) -> None:
        super().__init__(branches, nbytes, release)
        self.floor = 0
        """The first position that the sliding layers hold."""
        self.window = 0
        """The sliding window in tokens. It matters only once `floor` is above 0."""
        self.is_prefilling = True
        self.prompt_ends: list[int] = []
        """The length of the prompt with the latest question, and of a later one with a tool's result."""
        self.checkpoints: dict[int, WindowCheckpoint] = {}
        """The window at each of `checkpoint_ends` that `floor` has passed. It is never changed, since other threads read it."""

    @property
    def checkpoint_ends(self) -> set[int]:
        """The lengths whose windows are saved. A window may have hundreds of MiB, so only the first boundary has one."""
        return {*self.prompt_ends, *self.boundaries[:1]} - {0}

    @property
    def system_checkpoint(self) -> WindowCheckpoint | None:
        """The window at the end of the system prompt, which copies of the prefix share, and which goes to the disk with it."""
        return self.checkpoints.get(self.boundaries[0]) if self.boundaries else None

    def has_window(self, length: int) -> bool:
        return max(0, length - self.window) >= self.floor

    def checkpoint_for(self, length: int) -> WindowCheckpoint | None:
        covering = (each for each in self.checkpoints.values() if each.start <= max(0, length - self.window))
        return next((each for each in covering if length <= each.stop), None)

    def can_start_from(self, length: int) -> bool:
        """Return whether a session can continue the first `length` tokens. Thread-safe."""
        return length == 0 or self.has_window(length) or self.checkpoint_for(length) is not None

    def usable_length(self, length: int) -> int:
        """Return the most of the first `length` tokens that a session can continue. Thread-safe."""
        if self.can_start_from(length):
            return length
        stops = (each.stop for each in self.checkpoints.values() if each.stop < length)
        return max(filter(self.can_start_from, stops), default=0)


def windowed(kv_cache: object) -> WindowedCache:
    assert isinstance(kv_cache, WindowedCache), "the KV cache belongs to a span with sliding windows"
    return kv_cache
