"""A span's side of the expert cache in its worker (`worker/expert_cache.py`). Implements `ExpertCache`."""

import logging
from collections import Counter
from collections.abc import Callable

from dsd_core.wire.profile import ExpertCacheStats
from dsd_engine.llama_cpp.ipc.replies import Resized
from dsd_engine.model.expert_cache import WITHOUT_CACHE
from dsd_engine.model.memory_options import MemoryOptions

log = logging.getLogger(__name__)


class SpanExpertCache:
    """Follows the cache through the worker's contexts. `rebuild` replaces the context, and keeps its KV cache."""

    def __init__(self, nbytes: int, expert_bytes: int, cpu_share: float, rebuild: Callable[[], None]) -> None:
        self._nbytes, self._expert_bytes, self._cpu_share = nbytes, expert_bytes, cpu_share
        self._rebuild = rebuild
        self.is_enabled = True
        self.problem = ""
        """Why the present context has no cache, although it is enabled."""
        self._counts = Counter[str]()
        self._upload_speed = 0.0

    @classmethod
    def of(cls, options: MemoryOptions, rebuild: Callable[[], None]) -> "SpanExpertCache | None":
        """Return the cache that a span's layout provides for, or None."""
        layout = options.layout
        if layout is None or not layout.expert_cache_bytes:
            return None
        return cls(layout.expert_cache_bytes, layout.cached_expert_bytes, options.expert_cache_cpu_share, rebuild)

    def on_resize(self, report: Resized) -> None:
        """Take the worker's report on the context that it has freed, and on the new one."""
        self._counts.update(report.expert_counts)
        self._upload_speed = report.upload_bytes_per_second
        if report.expert_problem and not self.problem:
            log.warning(WITHOUT_CACHE, report.expert_problem)
        elif self.problem and not report.expert_problem:
            log.info("the expert cache is in use again")
        self.problem = report.expert_problem

    def enable(self, is_enabled: bool) -> None:
        self.is_enabled = is_enabled
        self._rebuild()

    def collect_counts(self) -> None:
        self._rebuild()

    def discard_counts(self) -> None:
        """Replace the context, and forget its counts. Those of a self-test's made-up rows would mislead."""
        earlier = self._counts.copy()
        self._rebuild()
        self._counts = earlier

    def stats(self) -> ExpertCacheStats:
        nbytes = 0 if self.problem else self._nbytes
        counts = self._counts["hits"], self._counts["misses"], self._counts["uploaded_bytes"]
        return ExpertCacheStats(nbytes, self._expert_bytes, self._cpu_share, round(self._upload_speed), *counts)
