"""Measures the stages' expert caches during a run, and formats them for its report."""

import asyncio
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import asynccontextmanager
from dataclasses import replace

from dsd_client.cli.bench.stage_profile import expert_cache_stats
from dsd_client.swarm.peers.stage import Stage
from dsd_core.sizes import GIB, format_bytes
from dsd_core.wire.profile import ExpertCacheStats

ATTEMPTS, RETRY_SECONDS = 10, 0.5
"""A stage counts only while it is idle, and the run's last session may still be closing."""
HEADER = "stage", "cache", "share of experts in RAM", "CPU share", "upload rate (GiB/s)", "hit rate", "uploaded"
LEGEND = (
    "The hit rate and the uploads are those of the decode passes of all modes above, from an empty cache on. The CPU share is "
    "the part of the misses that the CPU computes. The upload rate was timed when the stage loaded. Its self-tests and plain "
    "llama.cpp run without the cache."
)


@asynccontextmanager
async def measuring_expert_caches(stages: Sequence[Stage], found: dict[int, ExpertCacheStats]) -> AsyncIterator[None]:
    """Put each cache's counts during the block into `found`, by the number of its stage. If the block fails, it has none."""
    readings = await asyncio.gather(*map(_read, stages))
    before = {number: stats for number, stats in enumerate(readings, 1) if stats}
    found |= {number: between(stats, None) for number, stats in before.items()}
    yield
    counted = [number for number, stats in before.items() if stats.is_current]
    readings = await asyncio.gather(*(_read(stages[number - 1]) for number in counted))
    found |= {number: between(before[number], after) for number, after in zip(counted, readings, strict=True)}


async def _read(stage: Stage) -> ExpertCacheStats | None:
    for _ in range(ATTEMPTS - 1):
        if (stats := await expert_cache_stats(stage)) is None or stats.is_current:
            return stats
        await asyncio.sleep(RETRY_SECONDS)
    return await expert_cache_stats(stage)


def between(before: ExpertCacheStats, after: ExpertCacheStats | None) -> ExpertCacheStats:
    """Return the difference of two readings. It has no counts if one is missing or old, or the stage has loaded again."""
    if after and before.is_current and after.is_current:
        hits, misses = after.hits - before.hits, after.misses - before.misses
        uploaded = after.uploaded_bytes - before.uploaded_bytes
        if min(hits, misses, uploaded) >= 0:
            return replace(after, hits=hits, misses=misses, uploaded_bytes=uploaded)
    return replace(after or before, hits=0, misses=0, uploaded_bytes=0, is_current=False)


def table_rows(caches: Mapping[int, ExpertCacheStats], unknown: str) -> list[Sequence[str]]:
    """Return the rows under HEADER."""
    return [
        (
            f"stage {number}",
            format_bytes(stats.nbytes) if stats.nbytes else "failed",
            f"{stats.nbytes / stats.expert_bytes:.0%}" if stats.expert_bytes else unknown,
            f"{stats.cpu_share:.2f}",
            f"{stats.upload_bytes_per_second / GIB:.1f}" if stats.upload_bytes_per_second else unknown,
            f"{stats.hits / (stats.hits + stats.misses):.0%}" if stats.hits + stats.misses else unknown,
            format_bytes(stats.uploaded_bytes) if stats.is_current else unknown,
        )
        for number, stats in caches.items()
    ]
