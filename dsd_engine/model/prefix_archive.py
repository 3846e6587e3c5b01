"""The part of the model interface with which cached prefixes go to the disk and come back.

    cached prefix or open session --describe--> blocks --write--> files --read--> cached prefix

Every method runs on the compute thread, and only starts or polls the work: files are encrypted and decrypted on other threads.
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, Protocol, TypeAlias, TypeVar

from dsd_engine.model.block_files import BlockFile
from dsd_engine.model.interface import SessionKvCache, Span

Result = TypeVar("Result")
Poll: TypeAlias = Callable[[], Result | None]
"""A function that returns None until a job is done, and then its result, or raises its DsdError."""

BLOCK_TOKENS = 128
"""The tokens of a block. A conversation that grows writes its last, partial block again."""
CHECKPOINT_LENGTHS = "checkpoint_lengths"
"""The field of a saved prefix with the fewest and the most tokens below `min_length` that a session can start from too."""


@dataclass(frozen=True, slots=True)
class Block:
    """A piece of a saved prefix that belongs to positions [start, stop), and depends on no later token."""

    kind: str
    """The block's content. Blocks of one kind, range and text are interchangeable."""
    start: int
    stop: int
    nbytes: int
    """An estimate while it is on the device."""


@dataclass(frozen=True, slots=True)
class SavedPrefix:
    """The description of a prefix of `length` tokens as blocks."""

    length: int
    blocks: tuple[Block, ...]
    min_length: int = 1
    """The fewest of its tokens that a session can start from."""
    is_divisible: bool = True
    """Whether its leading blocks alone make a shorter prefix."""
    fields: Mapping[str, Any] = field(default_factory=dict)
    """The further JSON values that the backend needs to restore the prefix."""

    def usable_length(self, length: int) -> int:
        """Return the most of its first `length` tokens that a session can start from."""
        if length >= self.min_length:
            return length
        fewest, most = self.fields.get(CHECKPOINT_LENGTHS, (0, 0))
        return min(length, int(most)) if length >= fewest else 0

    def covering(self, length: int) -> "SavedPrefix":
        """Return the least part of it that holds the first `length` tokens."""
        if not self.is_divisible:
            return self
        blocks = tuple(block for block in self.blocks if block.start < length)
        return replace(self, length=max(block.stop for block in blocks), blocks=blocks)


class PrefixArchive(Protocol):
    """Saves and restores the cached prefixes of one span."""

    @property
    def layout(self) -> str:
        """Everything besides the weights and layers that a saved prefix's bytes depend on, such as cache type and build."""

    def describe(self, kv_cache: SessionKvCache, line: Sequence[int]) -> SavedPrefix | None:
        """Return the blocks of a path of tree tokens from the root, without copying any. Return None if it cannot be saved."""

    def write(self, kv_cache: SessionKvCache, line: Sequence[int], paths: Mapping[Block, str]) -> Poll[list[BlockFile]] | None:
        """Copy some blocks of a path to host memory, and start writing them to these files. Return None if one is gone.

        The KV cache is unchanged, and free for any use at once. The job must be polled until it ends.
        """

    def move_to_host(self, kv_cache: SessionKvCache) -> bool:
        """Free the device memory of an evicted prefix that is still to be written. Return False if host memory is short."""

    def read(self, saved: SavedPrefix, files: Sequence[BlockFile]) -> Poll[SessionKvCache]:
        """Start loading the files of a prefix's blocks. The result is a cached prefix, as after `Span.keep`."""


def open_archive(span: Span) -> PrefixArchive | None:
    """Return a span's archive, or None if its backend has none. Call it before the span's first session."""
    opener: Callable[[], PrefixArchive] | None = getattr(span, "open_archive", None)
    return opener() if opener else None


def block_ranges(length: int, block_tokens: int = BLOCK_TOKENS) -> list[tuple[int, int]]:
    """Return the start and stop of each block of a prefix."""
    return [(start, min(start + block_tokens, length)) for start in range(0, length, block_tokens)]
