"""Swaps between a device and host memory, in steps that leave running sessions their passes.

A prefix that exceeds the free host memory goes to the disk, or is dropped.
"""

import time
from collections.abc import Callable
from functools import partial

from dsd_engine.model.interface import SessionKvCache
from dsd_engine.model.swapping import SwappingSpan
from dsd_node.stage.scheduler import Scheduler


async def swap_out(scheduler: Scheduler, kv_cache: SessionKvCache) -> None:
    """Move a cached prefix to host memory, if its backend swaps and has the memory. A session may take it over meanwhile."""
    if isinstance(span := scheduler.span, SwappingSpan):
        await _in_steps(scheduler, partial(span.swap_out_step, kv_cache))


async def swap_in(scheduler: Scheduler, kv_cache: SessionKvCache) -> None:
    """Restore what a new session still lacks of its prefix."""
    if isinstance(span := scheduler.span, SwappingSpan) and not span.is_resident(kv_cache):
        await _in_steps(scheduler, partial(span.swap_in_step, kv_cache))


async def _in_steps(scheduler: Scheduler, step: Callable[[], bool]) -> None:
    """Run `step` until it returns True. After waiting for a prefill pass, a job goes on for as long, so it cannot starve."""

    def job(queued_at: float, prefill_seconds: float) -> bool:
        started = time.monotonic()
        until = started + min(started - queued_at, prefill_seconds)
        while not step():
            if time.monotonic() >= until:
                return False
        return True

    while not await scheduler.run(partial(job, time.monotonic(), scheduler.prefill_seconds)):
        pass
