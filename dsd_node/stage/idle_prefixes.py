"""Swaps idle prefixes out of a KV cache in which they would slow other requests.

Without llama.cpp's kv_rows, a pass attends up to the highest cell in use, whoever holds it. With kv_rows, CUDA still
converts a quantised KV cache up to that cell. What either costs differs much between backends, since some skip masked cells.
So a stage measures it, and swaps only if a request's passes repay the copies.
All prefixes leave, also the request's own: it then comes back into the lowest cells.

The swap delays that request's first token, and the next turn of each conversation. A stage with an expert cache cannot time the
cells apart from the misses, so it swaps only the prefixes that have long been unused.
"""

import asyncio
import logging
import math
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass

from dsd_core.errors import DsdError, OutOfCapacity
from dsd_engine.model.interface import SessionKvCache
from dsd_engine.model.swapping import Allocation, SwappingSpan
from dsd_node.stage.prefix_cache import CachedPrefix
from dsd_node.stage.scheduler import Scheduler
from dsd_node.stage.swaps import swap_out
from dsd_node.stage.synthetic_pass import time_pass_beside_prefixes

log = logging.getLogger(__name__)

MIN_IDLE_CELLS = 1024
"""llama.cpp rounds the cells of a pass up to 256, and the cost of a few such steps is lost in the noise of a timing."""
MIN_IDLE_RATIO = 4
"""Idle cells must outnumber the requests' own so many times. Agents of equal depth would swap each other out at every step."""
PROBES = 3
"""The fastest of so many passes counts, since the first builds its graph, and interference only ever adds time."""
PROBE_VALID_SECONDS = 600.0
"""A probe is repeated after this long, in case another program has disturbed it."""
FIRST_SWAP_BYTES_PER_SECOND = 2e9
"""The speed that is assumed until a swap has been timed: that of four PCIe 3 lanes, in pieces."""
FIRST_REQUEST_PASSES = 100
"""The decode passes of a request, until some are counted. An agent's median answer has 214 tokens, and drafts halve that."""
ABANDONED_SECONDS = 300.0
"""A prefix counts as abandoned once another has been used this much later."""


@dataclass(frozen=True, slots=True)
class _Probe:
    """The time that `cells` idle cells added to a pass of one row at the time `at`."""

    cells: int
    seconds: float
    at: float


class IdlePrefixes:
    """Decides when a stage's cached prefixes leave the device for the sake of speed, and moves them."""

    def __init__(self, scheduler: Scheduler) -> None:
        self._scheduler = scheduler
        self._probe = _Probe(0, 0.0, -math.inf)
        self._swap_bytes_per_second = 0.0
        """The best speed of a swap so far."""
        self._requests = 0
        self._making_way = asyncio.Lock()
        """Requests that arrive together all wait, or the later ones would take cells above the prefixes."""

    async def make_way(self, allocation: Allocation, *, max_passes: int, running_tokens: int, spare_bytes: int) -> None:
        """Swap all prefixes out before a new session's allocation, if it is short beside them and would gain by that.

        It runs at most `max_passes`, and other sessions hold `running_tokens`. The prefix cache may grow by `spare_bytes`.
        """
        usual_passes = (FIRST_REQUEST_PASSES + self._scheduler.costs.request_passes) / (1 + self._requests)
        self._requests += 1
        if not isinstance(span := self._scheduler.span, SwappingSpan):
            return
        if self._scheduler.costs.has_expert_cache:  # A probe would time its row's hits and misses, and not the idle cells.
            return
        min_cells = max(MIN_IDLE_CELLS, MIN_IDLE_RATIO * (allocation.tokens + running_tokens))
        async with self._making_way:
            prefixes = span.slowing_prefixes()
            if sum(prefix.capacity for prefix in prefixes) < min_cells:
                return
            nbytes = sum(self._scheduler.span.kv_bytes(prefix.capacity) for prefix in prefixes)
            shared_bytes = nbytes - sum(prefix.nbytes for prefix in prefixes)
            if shared_bytes > max(0, spare_bytes):  # They share nothing in host memory, so one would be evicted.
                return
            with suppress(DsdError):  # The allocation restarts a dead backend.
                idle_cells = await self._scheduler.run(span.prefix_cells) - allocation.kept
                if idle_cells >= min_cells and await self._repays(idle_cells, min(usual_passes, max_passes), nbytes):
                    await self._swap_out(span, prefixes)

    async def swap_out_abandoned(self, cached: Sequence[CachedPrefix], is_idle: Callable[[], bool]) -> None:
        """Swap all prefixes out if most of their bytes are abandoned. It stops once the stage `is_idle` no more."""
        if not isinstance(span := self._scheduler.span, SwappingSpan):
            return
        slowing = span.slowing_prefixes()
        resident = [each for each in cached if each.kv_cache in slowing]
        latest = max((each.since for each in resident), default=0.0)
        abandoned = [
            each for each in resident if latest - each.since >= ABANDONED_SECONDS and not span.would_lose(each.kv_cache)
        ]
        if 2 * sum(each.kv_cache.nbytes for each in abandoned) > sum(each.kv_cache.nbytes for each in resident):
            for prefix in resident:
                if is_idle():
                    await swap_out(self._scheduler, prefix.kv_cache)

    async def _repays(self, idle_cells: int, passes: float, nbytes: int) -> bool:
        """Return whether so many passes without the idle cells save more time than `nbytes` take to leave and come back."""
        swap_seconds = 2 * nbytes / (self._swap_bytes_per_second or FIRST_SWAP_BYTES_PER_SECOND)
        gain_seconds = passes * await self._pass_seconds_for(idle_cells)
        log.debug("a swap of %d idle cells would gain %.3f s for %.3f s", idle_cells, gain_seconds, swap_seconds)
        return gain_seconds > swap_seconds

    async def _pass_seconds_for(self, idle_cells: int) -> float:
        """Return the seconds that so many idle cells add to a pass. A probe beside half as many or more is scaled."""
        now = asyncio.get_running_loop().time()
        alone = self._scheduler.costs.one_row_seconds
        is_outdated = idle_cells > 2 * self._probe.cells or now - self._probe.at > PROBE_VALID_SECONDS
        if alone and is_outdated:
            with suppress(OutOfCapacity):
                beside = [await self._scheduler.run(self._time_pass) for _ in range(PROBES)]
                self._probe = _Probe(idle_cells, max(0.0, min(beside) - alone), now)
        return self._probe.seconds * idle_cells / max(1, self._probe.cells)

    def _time_pass(self) -> float:
        return time_pass_beside_prefixes(self._scheduler.span)

    async def _swap_out(self, span: SwappingSpan, prefixes: Sequence[SessionKvCache]) -> None:
        """The latest goes first. Until then, an older one that shares most of its cells would rather be dropped."""
        now = asyncio.get_running_loop().time
        began = now()
        for prefix in reversed(prefixes):
            await swap_out(self._scheduler, prefix)
        nbytes = sum(prefix.nbytes for prefix in prefixes if not span.is_resident(prefix))
        if (seconds := now() - began) > 0:
            self._swap_bytes_per_second = max(self._swap_bytes_per_second, nbytes / seconds)
