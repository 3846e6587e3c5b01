"""A stage's measurements of its backend, for a peer's benchmark report."""

import asyncio
import math

from dsd_core.model.profile import ProfiledSpan
from dsd_core.wire.profile import GraphCounts, PlainTimes
from dsd_node.stage.scheduler import Scheduler

REPEAT_SECONDS = 600.0
"""How long one timing answers all callers, so that peers cannot keep the stage busy with it."""
MAX_PASS_SECONDS = 0.4
"""A span with a slower decode pass is not timed. Even the fewest passes would make a new session wait for many seconds."""


class Profiler:
    """Measures a span between the jobs of its scheduler."""

    def __init__(self, scheduler: Scheduler) -> None:
        self._scheduler = scheduler
        self._plain: PlainTimes | None = None
        self._timed_at = -math.inf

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
