"""The KV cache allocator: a session's cache is allocated when it opens, grows with it, and becomes a cached prefix at its end.

    admitted --> claimed --> allocated --> grown --> cached or freed
        \\-----------\\--> cancelled

The prefix cache uses only memory that sessions leave free, so `Quotas` does not account for it. Its prefixes also go
to the disk, if the node has a prefix cache there.
"""

import asyncio
import logging
import math
from bisect import bisect_left
from collections.abc import Callable, Collection, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from weakref import WeakKeyDictionary

import numpy as np
from numpy.typing import NDArray

from dsd_core.errors import DsdError, OutOfCapacity, PeerLost
from dsd_core.membership.ids import PeerId
from dsd_core.speculation.prefix_hashes import BLOCK, GENERATION_PROMPT_TOKENS, HashedTokens, PrefixHashes
from dsd_engine.model.draft_head import head_of
from dsd_engine.model.interface import SessionKvCache
from dsd_engine.model.swapping import LONG_PREFIX_TOKENS, PREFILL_COST, Allocation, SwappingSpan
from dsd_node.limits.admission import SessionAdmission
from dsd_node.limits.kv_budget import KvAllocation
from dsd_node.limits.quotas import Quotas
from dsd_node.limits.retry_hints import RETRY_SECONDS
from dsd_node.stage.disk.cache import DiskPrefixCache
from dsd_node.stage.idle_prefixes import IdlePrefixes
from dsd_node.stage.kv_waits import KvWaits
from dsd_node.stage.prefix_cache import CachedPrefix, Caller, PrefixCache
from dsd_node.stage.prefix_evictor import PrefixEvictor
from dsd_node.stage.scheduler import Scheduler
from dsd_node.stage.session import ServedSession
from dsd_node.stage.swaps import swap_in, swap_out

log = logging.getLogger(__name__)

GROWTH_TOKENS = 256
"""The headroom in tokens that is added whenever a KV cache grows. With less, a session would grow and possibly wait more often;
with more, it would hold capacity that others could use."""
MAX_COPY_ATTEMPTS = 2
"""A session whose prompt is about to be copied may close first. The second attempt finds that prompt in the prefix cache."""
UNUSED_SECONDS = 60.0
"""How long a GPU keeps a preallocated KV cache that holds nothing."""


@dataclass(frozen=True, slots=True)
class KvRequest:
    """A new session's request for KV cache."""

    owner: PeerId
    reserved_tokens: int
    """The KV capacity that the session is admitted with, in tokens."""
    max_tokens: int
    """The KV capacity that the session may grow to, in tokens."""
    caller: Caller | None = None
    """The caller whose prefix cache entries the session uses; None disables prefix caching for it."""
    prefix: PrefixHashes = PrefixHashes()  # noqa: RUF009  # frozen
    """The prefix hashes of the prompt, to look up in the prefix cache."""
    is_expected: bool = False
    """Whether opening must fail unless the whole prefix is cached."""


@dataclass(slots=True)
class KvClaim:
    """KV capacity that is reserved for a new session. It must be either allocated or cancelled."""

    session_id: bytes
    wanted: KvRequest
    context: CachedPrefix | None
    """The cached prefix that the session starts from, or None on a cache miss."""
    cached_tokens: int
    """The number of prompt tokens found in the prefix cache."""
    takes_context: bool
    """Whether the session takes over the cached prefix instead of copying it."""
    is_lost: bool = False
    """Whether the request was cancelled while taking over the cached prefix, which may have lost its unmatched rest."""
    numbering: int = 0
    """The number of times that the cached prefix's tree tokens had been renumbered when the claim was made."""

    @property
    def tokens(self) -> NDArray[np.int64]:
        """The prompt tokens found in the prefix cache."""
        return self.context.text.tokens[: self.cached_tokens] if self.context else np.empty(0, np.int64)

    @property
    def max_new_tokens(self) -> int:
        """An upper bound on the tokens that the session adds to its cached prefix."""
        return self.wanted.max_tokens - self.cached_tokens

    @property
    def allocation(self) -> Allocation:
        source = self.context.kv_cache if self.context else None
        return Allocation(self.wanted.reserved_tokens, source, self.cached_tokens, self.takes_context)


class _NeedsSwap(Exception):
    """An allocation would first swap out these cached prefixes."""

    def __init__(self, displaced: Sequence[SessionKvCache]) -> None:
        self.displaced = displaced


class KvAllocator:
    """Allocates, grows and frees the KV caches of a node's sessions, and owns its prefix cache."""

    def __init__(
        self,
        scheduler: Scheduler,
        quotas: Quotas,
        keep_seconds: float,
        disk: DiskPrefixCache | None = None,
        sessions: Collection[ServedSession] = (),
    ) -> None:
        """Create the allocator. `keep_seconds` is the prefix cache lifetime; 0 disables prefix caching.

        `sessions` is a live view of the open sessions.
        """
        self._sessions = sessions
        self._scheduler = scheduler
        self._quotas = quotas
        self.admission = SessionAdmission(quotas)
        self.waits = KvWaits(self.admission)
        self.kept = PrefixCache(keep_seconds)
        self.disk = disk
        if disk is not None:
            disk.in_use, disk.on_recalled = self._in_use, self.kept.recall_prompt
        self._idle = IdlePrefixes(scheduler)
        self._replaced: list[CachedPrefix] = []
        """Prefixes that a loaded one has displaced, and that are still to be freed."""
        self._evictor = PrefixEvictor(self.kept, disk, scheduler, self.admission, quotas)
        self._interrupted: list[CachedPrefix] = []
        """Prefixes whose session was cancelled as it took them over. The backend may still take them for sessions."""
        self.caching: WeakKeyDictionary[ServedSession, int] = WeakKeyDictionary()
        """The tokens that each closed session will leave in the prefix cache, once the compute thread gets to it."""
        self._used_at = math.inf
        """When a preallocated KV cache last held anything."""
        self._renumberings: WeakKeyDictionary[SessionKvCache, int] = WeakKeyDictionary()
        """The number of times that each KV cache's tree tokens were renumbered. Renumbering invalidates a planned copy."""

    @property
    def _swapping(self) -> SwappingSpan | None:
        """The span, if it swaps. Only the scheduler refers to it, so that a call which outlives it keeps no weights alive."""
        return span if isinstance(span := self._scheduler.span, SwappingSpan) else None

    @property
    def cached_tokens(self) -> int:
        """The tokens that were used within the prefix cache's lifetime and are still cached. Shared blocks count once."""
        on_disk, locked_tokens = self.disk.used_within(self.kept.seconds) if self.disk else ([], 0)
        texts = [prefix.text for prefix in self._in_use()] + on_disk
        blocks = set[bytes]()
        for text in texts:  # Hashes are chained, so all before a known one are known.
            blocks.update(text.blocks[bisect_left(text.blocks, True, key=lambda block: block not in blocks) :])
        return BLOCK * len(blocks) + locked_tokens

    def admit(self, session_id: bytes, wanted: KvRequest) -> None:
        """Reserve KV capacity for a session. Raises OutOfCapacity if the session does not fit, or others wait."""
        asked = self._ask(wanted)
        with self.waits.event():
            self.admission.open(session_id, asked)

    async def load_from_disk(self, wanted: KvRequest, in_memory: Callable[[], int]) -> None:
        """Bring the disk's best match into the prefix cache, unless `in_memory` returns about as many tokens."""
        assert self.disk is not None, "there is a prefix cache on disk"
        assert wanted.caller is not None, "the session uses the prefix cache"
        needed = self._scheduler.span.kv_bytes(self.disk.match(wanted.caller, wanted.prefix))
        excess = self.kept.nbytes + needed - self.admission.spare_bytes
        await self._evictor.free(self.kept.evict(excess, wanted.owner, caller=wanted.caller))
        await self._evictor.wait_for_evictions(needed)
        await self.disk.load(wanted.caller, wanted.prefix, in_memory, lambda new: self._replaced.extend(self.kept.insert(new)))

    def claim(self, session_id: bytes, wanted: KvRequest, open_prompts: Sequence[CachedPrefix] = ()) -> KvClaim:
        """Look up the prefix cache for an admitted session. Raises PeerLost if a required prefix is gone."""
        context, read = self.kept.match(wanted.caller, wanted.prefix, open_prompts) if wanted.caller else (None, 0)
        if read > wanted.reserved_tokens:
            context, read = None, 0
        if wanted.is_expected and read < len(wanted.prefix):
            raise _prefix_evicted()
        self.admission.opening[session_id] = 0
        takes_context = context is not None and context in self.kept and self._may_take(context, read)
        if context is not None and context in self.kept and not takes_context:
            self.admission.opening[session_id] = min(context.kv_cache.nbytes, self._shared_bytes(context, read))
        if takes_context and context is not None:
            self.kept.take(context, read)
        numbering = self._renumberings.get(context.kv_cache, 0) if context else 0
        return KvClaim(session_id, wanted, context, read, takes_context, numbering=numbering)

    def _note_renumbering(self, kv_cache: SessionKvCache) -> None:
        """Invalidate the planned copies. A takeover calls it on the compute thread, so that earlier copies still succeed."""
        self._renumberings[kv_cache] = self._renumberings.get(kv_cache, 0) + 1

    def _may_take(self, context: CachedPrefix, read: int) -> bool:
        """Return whether a session may take over a cached prefix instead of copying its first `read` tokens.

        A turn that regenerates or rewrites the last answer discards it. A prompt that diverges earlier may belong to another
        conversation, so the rest is discarded only if it is the smaller part, and there is no capacity for both.
        """
        rest = len(context.text) - read
        is_cheap_to_keep = self._swapping is None and read < LONG_PREFIX_TOKENS  # In a shared KV cache it would slow others.
        if rest == 0 or (read >= context.prompt_tokens - GENERATION_PROMPT_TOKENS and not is_cheap_to_keep):
            return True
        unshared_bytes = context.kv_cache.nbytes - self._shared_bytes(context, read)
        return rest < max(read, BLOCK) and unshared_bytes > self.admission.spare_bytes

    def _shared_bytes(self, context: CachedPrefix, read: int) -> int:
        return self._swapping.shared_bytes(context.kv_cache, read) if self._swapping else 0

    def to_preempt_for(self, session_id: bytes, wanted: KvRequest, quiet: Sequence[bytes]) -> Sequence[bytes]:
        """Return the idle sessions in `quiet` that must be preempted to admit a new session."""
        if self.admission.queue.waiting or session_id in self._quotas:
            return []
        return self._quotas.in_the_way(quiet, session_id, self._ask(wanted))

    async def open(self, claim: KvClaim) -> SessionKvCache:
        """Allocate the claimed KV cache, starting from its cached prefix if any. After a DsdError, cancel the claim."""
        await self._evictor.make_room(claim.wanted.owner, claim.wanted.caller, spared=claim.context)
        await self._take_rather_than_evict(claim)
        await self._take_rather_than_move(claim)
        await self._idle.make_way(
            claim.allocation,
            max_passes=claim.max_new_tokens,
            running_tokens=sum(session.kv_cache.capacity for session in self._sessions),
            spare_bytes=self.admission.spare_bytes - self.kept.nbytes,
        )
        if claim.context is None:
            return await self._open_empty(claim)
        if claim.takes_context:
            try:
                return await self._take_over(claim, claim.context)
            except PeerLost:
                if not claim.context.kv_cache.closed:
                    raise
                self.kept.end(claim.context.kv_cache)  # The backend has dropped it for another session since the claim.
                claim.takes_context = False
        kv_cache = await self._open_copy(claim)
        self.admission.opening[claim.session_id] = 0
        try:
            await swap_in(self._scheduler, kv_cache)
        except asyncio.CancelledError:
            await self._scheduler.release(kv_cache)
            raise
        return kv_cache

    async def _take_rather_than_evict(self, claim: KvClaim) -> None:
        """Take over the claimed prefix if keeping it would evict a protected one, as the last row of a batch job would."""
        context, wanted = claim.context, claim.wanted
        if context is None or self.kept.nbytes <= self.admission.spare_bytes:
            return
        if not self.kept.is_in_the_way(context, wanted.owner, wanted.caller):
            return
        if self.disk and self.disk.is_unsaved(context):  # An eviction would write it too.
            await self.disk.save_now([context])
        if context in self.kept:
            self._take_after_all(claim, context)
        await self._evictor.make_room(wanted.owner, wanted.caller)

    def _take_after_all(self, claim: KvClaim, context: CachedPrefix) -> None:
        """Turn the claim of a copy into a takeover."""
        self.kept.take(context, claim.cached_tokens)
        self.admission.opening[claim.session_id] = 0
        claim.takes_context = True

    async def _take_rather_than_move(self, claim: KvClaim) -> None:
        """Discard a short rest of the claimed prefix, if keeping it would send all of it through host memory."""
        span, context, read = self._swapping, claim.context, claim.cached_tokens
        if span is None or context is None or context not in self.kept:
            return
        rest = len(context.text) - read
        is_short = rest < read if span.would_lose(context.kv_cache) else max(PREFILL_COST * rest, LONG_PREFIX_TOKENS) <= read
        if is_short and await self._scheduler.run(partial(span.would_move_source, claim.allocation)) and context in self.kept:
            self._take_after_all(claim, context)

    async def _open_empty(self, claim: KvClaim) -> SessionKvCache:
        if self._swapping is None:
            return await self._scheduler.reserve(claim.wanted.reserved_tokens)
        return await self._allocate(claim.allocation, partial(self._scheduler.span.reserve, claim.wanted.reserved_tokens))

    async def _take_over(self, claim: KvClaim, context: CachedPrefix) -> SessionKvCache:
        def resume() -> SessionKvCache:
            if claim.cached_tokens < len(context.text):  # The session gives the ids of the discarded tokens to its own.
                self._note_renumbering(context.kv_cache)
            self._scheduler.span.resume(context.kv_cache, claim.cached_tokens, claim.wanted.reserved_tokens)
            return context.kv_cache

        try:
            await self._allocate(claim.allocation, resume)
            await swap_in(self._scheduler, context.kv_cache)
        except asyncio.CancelledError:
            claim.is_lost = True
            raise
        return context.kv_cache

    async def _allocate(self, allocation: Allocation, allocate: Callable[[], SessionKvCache]) -> SessionKvCache:
        """Run `allocate` on the compute thread, after swapping out the prefixes that it displaces between other jobs."""
        span, is_new = self._swapping, not allocation.replaces_source

        def in_place() -> SessionKvCache:
            if span is not None:
                span.preallocate(self._quotas.total_bytes)
                if displaced := span.displaced_by(allocation):
                    raise _NeedsSwap(displaced)
            return allocate()

        self._used_at = asyncio.get_running_loop().time()
        try:
            return await self._scheduler.allocate_with(in_place, is_new=is_new)
        except _NeedsSwap as needs:
            await self._swap_out(needs.displaced)
        return await self._scheduler.allocate_with(allocate, is_new=is_new)

    async def _swap_out(self, kv_caches: Sequence[SessionKvCache]) -> None:
        """Move prefixes to host memory. One that the backend would drop instead is written to the disk first."""
        assert self._swapping is not None, "the backend swaps"
        for kv_cache in kv_caches:
            prefix = next((each for each in self.kept if each.kv_cache is kv_cache), None)
            if prefix and self.disk and self.disk.is_unsaved(prefix) and self._swapping.would_lose(kv_cache):
                await self.disk.save_now([prefix])
            await swap_out(self._scheduler, kv_cache)

    async def _open_copy(self, claim: KvClaim) -> SessionKvCache:
        """Copy the claimed prefix, which may be evicted or renumbered before the copy runs. Without it, start empty."""
        assert claim.wanted.caller is not None, "the session uses the prefix cache"
        for _ in range(MAX_COPY_ATTEMPTS):
            with suppress(DsdError):
                return await self._allocate(claim.allocation, lambda: self._copy(claim))
            context, read = self.kept.match(claim.wanted.caller, claim.wanted.prefix)
            if context is None or read < claim.cached_tokens:
                break
            claim.context, claim.numbering = context, self._renumberings.get(context.kv_cache, 0)
        if claim.wanted.is_expected:
            raise _prefix_evicted()
        claim.context, claim.cached_tokens, self.admission.opening[claim.session_id] = None, 0, 0
        await self._evictor.make_room(claim.wanted.owner, claim.wanted.caller)  # The spared prefix may have been in the way.
        return await self._open_empty(claim)

    def _copy(self, claim: KvClaim) -> SessionKvCache:
        """Copy the claimed prefix on the compute thread. Raises DsdError if it has changed, or the copy does not fit."""
        span, context = self._scheduler.span, claim.context
        if context is None or context.kv_cache.closed or self._renumberings.get(context.kv_cache, 0) != claim.numbering:
            raise _prefix_evicted()
        line = context.line[: claim.cached_tokens]
        copied = span.copy(context.kv_cache, line, claim.wanted.reserved_tokens)
        if head := head_of(span):
            head.copy(context.kv_cache, copied, len(line))
        return copied

    async def abandon(self, claim: KvClaim, kv_cache: SessionKvCache) -> None:
        """Undo `open` for a session that never starts. A prefix that it took over is left for `cancel` to put back."""
        if claim.takes_context:
            claim.is_lost = True
        else:
            await self._scheduler.release(kv_cache)

    def cancel(self, claim: KvClaim) -> None:
        """Put back the cached prefix that a claim has taken. The session's quota is closed separately."""
        if claim.takes_context and (context := claim.context) is not None:
            self.kept.end(context.kv_cache)
            if claim.is_lost:
                if claim.cached_tokens < len(context.text):  # The next takeover cannot tell that tokens were discarded.
                    self._note_renumbering(context.kv_cache)
                self._interrupted.append(context := replace(context, text=context.text.head(claim.cached_tokens)))
            self.kept.put_back(context)

    async def grow(self, claim: KvClaim, kv_cache: SessionKvCache, needed: int) -> None:
        """Grow a session's KV cache to `needed` tokens plus headroom, waiting for other sessions to finish if necessary."""
        nodes, span = min(claim.wanted.max_tokens, needed + GROWTH_TOKENS), self._scheduler.span
        allocation = self.admission.grow(claim.session_id, nbytes := span.kv_bytes(nodes))
        await self.waits.until(lambda: allocation.held >= nbytes)
        await self._evictor.make_room(claim.wanted.owner, claim.wanted.caller)

        def grow() -> SessionKvCache:
            span.grow(kv_cache, nodes)
            return kv_cache

        # Another session may end between the backend's refusal and its arrival here, as when both outgrow the cache at once.
        had_others = self._quotas.sessions > 1
        try:
            await self._allocate(Allocation(nodes, kv_cache, kv_cache.capacity, replaces_source=True), grow)
        except OutOfCapacity as full:
            if had_others or self._quotas.sessions > 1:  # Its client resumes it once another has ended.
                full.retry_after = RETRY_SECONDS
            raise

    async def end(self, session_id: bytes, session: ServedSession) -> int:
        """Move a closed session's KV cache into the prefix cache, or free it. Return the number of tokens cached."""
        self.kept.end(session.kv_cache)
        kept = await self._cache_prefix(session)
        if not kept:
            await self._scheduler.release(session.kv_cache)
        with self.waits.event() as now:
            self.admission.close(session_id, now)
        await self._evictor.evict_to_fit(session.options.owner, caller=session.caller)
        return kept

    async def drop_expired(self, now: float) -> None:
        """Evict expired prefixes, and any that exceed the free capacity, such as one that was spared to be copied.

        Others are written to the disk if they are due.
        """
        replaced, self._replaced = self._replaced, []
        await self._evictor.free([*replaced, *self.kept.pop_expired(now)])
        await self._evictor.evict_to_fit()
        if self.disk is not None:
            self.disk.save_due(now)
        with suppress(DsdError):  # The next session restarts a dead backend.
            await self._tidy_device(now)

    async def _tidy_device(self, now: float) -> None:
        """Finish interrupted takeovers. While there is no session, give back device memory that nobody seems to need."""
        while self._interrupted:
            if (prefix := self._interrupted.pop()) in self.kept:
                await swap_in(self._scheduler, prefix.kv_cache)
            if prefix in self.kept:
                await self._scheduler.run(partial(self._scheduler.span.keep, prefix.kv_cache, prefix.line))
        if self._quotas.sessions or self.kept:
            self._used_at = now
        if (span := self._swapping) is None or self._quotas.sessions:
            return
        if now - self._used_at >= UNUSED_SECONDS:
            self._used_at = math.inf
            await self._scheduler.run(partial(span.preallocate, 0))
        await self._idle.swap_out_abandoned(list(self.kept), lambda: not self._quotas.sessions)

    async def drop_all(self) -> None:
        """Empty the prefix cache in memory. The disk gets all that it may have, since nothing else needs the memory now."""
        replaced, self._replaced = self._replaced, []
        await self._evictor.free([*replaced, *self.kept.clear()], unwritten_share=math.inf)

    async def close(self) -> None:
        """Empty the prefix cache in memory, and wait until it is on the disk."""
        await self.drop_all()
        if self.disk is not None:
            await self.disk.close()
            await self._evictor.release(*self._replaced, *self.kept.clear())  # what a late load has brought

    def _in_use(self) -> list[CachedPrefix]:
        return [*self.kept, *(prompt for session in self._sessions if (prompt := session.prompt()))]

    async def _cache_prefix(self, session: ServedSession) -> int:
        caller, kv_cache = session.caller, session.kv_cache
        if caller is None or caller.has_deleted_chat or kv_cache.closed or not (session.has_computed or session.goes_on):
            return 0
        line, tokens = await session.committed_path()
        if not line:
            return 0
        self.caching[session] = len(line)

        def keep() -> int:
            self._note_renumbering(kv_cache)
            self._scheduler.span.keep(kv_cache, line)
            return self._scheduler.span.kv_bytes(len(line))

        try:
            nbytes = await self._scheduler.run(keep)
        except DsdError as error:
            log.info("a session's prefix was not cached: %s", error)
            return 0
        if kv_cache.closed or session.caller is None:  # the backend could not retain it, or the stage is closing
            return 0
        prompt = session.prompt()
        text = HashedTokens(tokens, prompt.text if prompt else None)
        prompt_tokens = len(prompt.text if prompt else text)
        since = session.last_frame_at
        reuse = self.kept.note_prompt(caller, tokens[:prompt_tokens], since, session.reuse)
        dropped = self.kept.insert(
            CachedPrefix(caller, text, kv_cache, since, prompt_tokens=prompt_tokens, reuse=reuse, unshared_bytes=nbytes)
        )
        extended = [old for old in dropped if old.caller == caller and text.starts_with(old.text)]
        await self._evictor.release(*extended)
        await self._evictor.free([old for old in dropped if old not in extended])
        return len(line)

    def _ask(self, wanted: KvRequest) -> KvAllocation:
        """Describe a new session in bytes. Raises OutOfCapacity if it could never fit."""
        kv_bytes = self._scheduler.span.kv_bytes
        return self._quotas.ask(wanted.owner, kv_bytes(wanted.reserved_tokens), kv_bytes(wanted.max_tokens))


def _prefix_evicted() -> PeerLost:
    return PeerLost("the cached prefix was evicted", "open the session without it")
