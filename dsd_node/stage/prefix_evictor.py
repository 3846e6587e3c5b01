"""The eviction of cached prefixes whose memory the sessions need. They leave by way of the disk, if there is one."""

import asyncio
from collections.abc import Sequence

from dsd_core.membership.ids import PeerId
from dsd_node.limits.admission import SessionAdmission
from dsd_node.limits.quotas import Quotas
from dsd_node.stage.disk.cache import DiskPrefixCache
from dsd_node.stage.prefix_cache import CachedPrefix, Caller, PrefixCache
from dsd_node.stage.scheduler import Scheduler

MAX_UNWRITTEN_SHARE = 0.5
"""The share of the KV cache budget beyond which evicted prefixes do not wait in host memory for the disk, but are dropped."""


class PrefixEvictor:
    def __init__(
        self, kept: PrefixCache, disk: DiskPrefixCache | None, scheduler: Scheduler, admission: SessionAdmission, quotas: Quotas
    ) -> None:
        self._kept = kept
        self._disk = disk
        self._scheduler = scheduler
        self._admission = admission
        self._quotas = quotas
        self._leaving: dict[asyncio.Future[object], int] = {}
        """The evictions that are under way, each with the bytes that it will free."""

    async def make_room(self, peer: PeerId, caller: Caller | None, spared: CachedPrefix | None = None) -> None:
        await self.evict_to_fit(peer, spared, caller)
        await self.wait_for_evictions()
        await self.evict_to_fit(peer, spared, caller)  # Those may have freed less than their size.

    async def wait_for_evictions(self, needed: int = 0) -> None:
        """Wait while prefixes that other tasks have evicted hold the memory of the sessions, or of `needed` more bytes."""
        while self._leaving and self._kept.nbytes + sum(self._leaving.values()) + needed > self._admission.spare_bytes:
            await asyncio.wait(self._leaving, return_when=asyncio.FIRST_COMPLETED)

    async def evict_to_fit(
        self, peer: PeerId | None = None, spared: CachedPrefix | None = None, caller: Caller | None = None
    ) -> None:
        # An evicted prefix frees less than its size if an older one shares its cells.
        while evicted := self._kept.evict(self._kept.nbytes - self._admission.spare_bytes, peer, spared, caller):
            await self.free(evicted)

    async def free(self, contexts: Sequence[CachedPrefix], unwritten_share: float = MAX_UNWRITTEN_SHARE) -> None:
        """Free evicted prefixes, by way of the disk if there is one."""
        if not contexts:
            return
        max_unwritten = unwritten_share * max(1, self._quotas.total_bytes)
        work = self.release(*contexts) if self._disk is None else self._disk.save_evicted(contexts, max_unwritten)
        freeing = asyncio.ensure_future(work)
        self._leaving[freeing] = sum(context.kv_cache.nbytes for context in contexts)
        freeing.add_done_callback(self._leaving.pop)
        await asyncio.shield(freeing)

    async def release(self, *contexts: CachedPrefix) -> None:
        if contexts:  # one job for all: the entries are untracked now, so a cancellation in between would leak them
            await self._scheduler.release(*(context.kv_cache for context in contexts))
