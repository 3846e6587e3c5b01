"""A stage's measurements of its backend, for a peer's benchmark report."""

import asyncio
import math
from collections import deque
from dataclasses import replace

from dsd_core.wire.profile import ExpertCacheStats, GraphCounts, PlainTimes
from dsd_engine.model.expert_cache import expert_cache_of
from dsd_engine.model.profile import ProfiledSpan
from dsd_node.stage.scheduler import Scheduler

REPEAT_SECONDS = 600.0
"""How long one timing answers all callers, so that peers cannot keep the stage busy with it."""
MAX_PASS_SECONDS = 0.4
"""A span with a slower decode pass is not timed. Even the fewest passes would make a new session wait for many seconds."""
MAX_CACHE_COUNTS = 4
"""How often peers may have an expert cache counted within REPEAT_SECONDS. Each count empties it, and a benchmark needs two."""


class Profiler:
    """Measures a span between the jobs of its scheduler."""

    def __init__(self, scheduler: Scheduler) -> None:
        self._scheduler = scheduler
        self._plain: PlainTimes | None = None
        self._timed_at = -math.inf
        self._counted_at = deque([-math.inf] * MAX_CACHE_COUNTS, maxlen=MAX_CACHE_COUNTS)

    async def graph_counts(self) -> GraphCounts:
        span = self._scheduler.span
        return await self._scheduler.run(span.graph_counts) if isinstance(span, ProfiledSpan) else GraphCounts()

    async def plain_times(self, *, is_idle: bool) -> PlainTimes | None:
        """Return the latest timing, after renewing it if it is old and the stage `is_idle`."""
        span, now = self._scheduler.span, asyncio.get_running_loop().time()
        is_due = now - self._timed_at >= REPEAT_SECONDS and self._scheduler.costs.typical_seconds <= MAX_PASS_SECONDS
        if is_idle and is_due and isinstance(span, ProfiledSpan):
            self._timed_at = now
            self._plain = await self._scheduler.run(span.time_plain_passes)
        return self._plain

    async def expert_cache(self, *, is_idle: bool) -> ExpertCacheStats | None:
        """Describe the span's expert cache, if it has one. Counting empties it, so only a stage that `is_idle` does that."""
        cache, now = expert_cache_of(self._scheduler.span), asyncio.get_running_loop().time()
        if cache is None:
            return None
        if not is_idle or now - self._counted_at[0] < REPEAT_SECONDS:
            return cache.stats()
        self._counted_at.append(now)
        await self._scheduler.run(cache.collect_counts)
        return replace(cache.stats(), is_current=True)
