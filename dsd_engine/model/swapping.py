"""The optional part of the model interface for a backend whose sessions share one KV cache, and swap cached prefixes out."""

from abc import ABC, abstractmethod
from collections.abc import Sequence
from dataclasses import dataclass

from dsd_engine.model.interface import SessionKvCache

LONG_PREFIX_TOKENS = 1024
"""A shorter prefix is so cheap to copy that no token is discarded to avoid it."""
PREFILL_COST = 8
"""Discarding a token, which may never be asked for again, is taken to cost as much as copying this many."""


@dataclass(frozen=True, slots=True)
class Allocation:
    """A KV cache of `tokens` tokens that is about to be opened or grown."""

    tokens: int
    source: SessionKvCache | None = None
    """The KV cache whose first `kept` tokens it starts with."""
    kept: int = 0
    replaces_source: bool = False
    """Whether the source ends, as in `Span.resume` and `Span.grow`, but not in `Span.copy`."""


class SwappingSpan(ABC):
    """A span in which opening or growing a session may copy the KV caches of others.

    The methods of `Span` finish any swap that they need. A caller with running sessions does it in steps between their passes.
    """

    @property
    @abstractmethod
    def copy_seconds(self) -> float:
        """The longest that the copy under way may take, or 0 if there is none. Thread-safe."""

    @abstractmethod
    def preallocate(self, nbytes: int) -> None:
        """Let the next allocation on a GPU take a whole KV cache of `nbytes`, which then need not grow. 0 gives it back."""

    @abstractmethod
    def displaced_by(self, allocation: Allocation) -> Sequence[SessionKvCache]:
        """Return the cached prefixes that must leave the device for an allocation. Raises OutOfCapacity if it cannot fit."""

    @abstractmethod
    def would_move_source(self, allocation: Allocation) -> bool:
        """Return whether a copy would send its source through host memory."""

    @abstractmethod
    def shared_bytes(self, kv_cache: SessionKvCache, tokens: int) -> int:
        """Return the bytes that a copy of its first `tokens` tokens would share with a KV cache. Thread-safe."""

    @abstractmethod
    def swap_out_step(self, kv_cache: SessionKvCache) -> bool:
        """Copy the next piece of a cached prefix to host memory. Return True once it has left, or cannot be swapped out."""

    @abstractmethod
    def swap_in_step(self, kv_cache: SessionKvCache) -> bool:
        """Restore the next piece of the prefix that a new session starts with. Return True once none is left."""

    @abstractmethod
    def is_resident(self, kv_cache: SessionKvCache) -> bool:
        """Return whether all of a KV cache is on the device. Thread-safe."""

    @abstractmethod
    def slowing_prefixes(self) -> Sequence[SessionKvCache]:
        """Return the cached prefixes over whose cells any pass attends, oldest first, if they can be swapped. Thread-safe."""

    @abstractmethod
    def prefix_cells(self) -> int:
        """Return the cells that only cached prefixes hold, or 0 if host memory is too short to swap them all out."""

    @abstractmethod
    def would_copy_for(self, tokens: int) -> bool:
        """Return whether a synthetic pass of `tokens` tokens would displace a cached prefix, or be slowed by one."""

    @abstractmethod
    def ping(self) -> None:
        """Check that the backend answers, without a pass. Raises PeerLost or TimedOut."""

    @abstractmethod
    def would_lose(self, kv_cache: SessionKvCache) -> bool:
        """Return whether a cached prefix would be lost if a new session needed its place. Thread-safe."""


def usable_length(kv_cache: SessionKvCache, length: int) -> int:
    """Return the most of the first `length` tokens that a session can continue. Only a sliding window makes it fewer."""
    usable = getattr(kv_cache, "usable_length", None)
    return length if usable is None else int(usable(length))
