"""The part of the model interface with which cached prefixes go to the disk and come back.

    cached prefix --export--> blocks in host memory --write--> files --read--> cached prefix

Every method runs on the compute thread, and only starts or polls the work: files are written and verified on other threads.
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, Protocol, TypeAlias, TypeVar

from dsd_core.model.block_files import BlockFile
from dsd_core.model.interface import SessionKvCache, Span

Result = TypeVar("Result")
Poll: TypeAlias = Callable[[], Result | None]
"""A function that returns None until a job is done, and then its result, or raises its DsdError."""

BLOCK_TOKENS = 128
"""The tokens of a block. A conversation that grows writes its last, partial block again."""


@dataclass(frozen=True, slots=True)
class Block:
    """A piece of a saved prefix that belongs to positions [start, stop), and depends on no later token."""

    kind: str
    """What it holds. Blocks of one kind, range and text are interchangeable."""
    start: int
    stop: int
    nbytes: int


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
    """What else the backend needs to restore it, as JSON values."""

    def covering(self, length: int) -> "SavedPrefix":
        """Return the least part of it that holds the first `length` tokens."""
        if not self.is_divisible:
            return self
        blocks = tuple(block for block in self.blocks if block.start < length)
        return replace(self, length=max(block.stop for block in blocks), blocks=blocks)


class Export(Protocol):
    """A prefix that has left the device, and waits in host memory to be written."""

    @property
    def saved(self) -> SavedPrefix: ...

    def write(self, paths: Mapping[int, str]) -> Poll[Mapping[int, str]]:
        """Start writing the blocks with these indices to these files. The result is the SHA-256 of each."""

    def close(self) -> None:
        """Free the host memory. Idempotent."""


class PrefixArchive(Protocol):
    """Saves and restores the cached prefixes of one span."""

    @property
    def layout(self) -> str:
        """Everything besides the weights and layers that a saved prefix's bytes depend on, such as cache type and build."""

    def export(self, kv_cache: SessionKvCache, length: int) -> Export | None:
        """Take over a cached prefix of `length` tokens. Return None if it cannot be saved; it is then closed."""

    def read(self, saved: SavedPrefix, files: Sequence[BlockFile]) -> Poll[SessionKvCache]:
        """Start loading the files of a prefix's blocks. The result is a cached prefix, as after `Span.keep`."""


def open_archive(span: Span) -> PrefixArchive | None:
    """Return a span's archive, or None if its backend has none. Call it before the span's first session."""
    opener: Callable[[], PrefixArchive] | None = getattr(span, "open_archive", None)
    return opener() if opener else None


def block_ranges(length: int, block_tokens: int = BLOCK_TOKENS) -> list[tuple[int, int]]:
    """Return the start and stop of each block of a prefix."""
    return [(start, min(start + block_tokens, length)) for start in range(0, length, block_tokens)]
