"""The part of the model interface for a GPU cache of a mixture's experts."""

from typing import Protocol

from dsd_core.wire.profile import ExpertCacheStats
from dsd_engine.model.interface import Span

WITHOUT_CACHE = "serving without the expert cache: %s"


class ExpertCache(Protocol):
    """A span's cache. A repeated row finds all its experts there, so its time says nothing about real passes."""

    def enable(self, is_enabled: bool) -> None:
        """Compute the next passes with an empty cache, or without one. It copies the KV cache through host memory."""

    def collect_counts(self) -> None:
        """Bring the counts of `stats` up to date. That empties the cache, and copies the KV cache through host memory."""

    def stats(self) -> ExpertCacheStats: ...


def expert_cache_of(span: Span) -> ExpertCache | None:
    cache: ExpertCache | None = getattr(span, "expert_cache", None)
    return cache
