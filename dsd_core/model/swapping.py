"""The optional part of the model interface for a backend whose sessions share one KV cache, and swap cached prefixes out."""

from abc import ABC, abstractmethod

from dsd_core.model.interface import SessionKvCache


class SwappingSpan(ABC):
    """A span in which opening or running a session may copy the KV caches of others."""

    @abstractmethod
    def would_copy_for(self, tokens: int) -> bool:
        """Return whether a pass of a new session of `tokens` tokens would swap out or reallocate what others have cached."""

    @abstractmethod
    def ping(self) -> None:
        """Check that the backend answers, without a pass. Raises PeerLost or TimedOut."""

    @abstractmethod
    def would_lose(self, kv_cache: SessionKvCache) -> bool:
        """Return whether a cached prefix would be lost if a new session needed its place. Thread-safe."""
