"""Opens a session: its admission, its cached prefix, its KV cache and its stream to the next stage."""

import asyncio
from contextlib import ExitStack
from functools import partial

from dsd_core.errors import OutOfCapacity
from dsd_core.membership.ids import PeerId
from dsd_core.network.links.paths import Paths
from dsd_core.network.rpc.shared_channels import SharedChannels
from dsd_core.speculation.prefix_hashes import BLOCK, PrefixHashes
from dsd_core.wire.v1 import stage_pb2
from dsd_engine.grammar.grammars import Grammars
from dsd_engine.model.interface import Model, SessionKvCache
from dsd_engine.model.swapping import LONG_PREFIX_TOKENS
from dsd_node.limits.retry_hints import RETRY_SECONDS
from dsd_node.metrics import Metrics
from dsd_node.rpc.promised_sessions import Opening
from dsd_node.stage.disk.cache import is_worth_loading
from dsd_node.stage.downstream import Downstream
from dsd_node.stage.draft_sources import DraftSources
from dsd_node.stage.kv_allocator import KvClaim, KvRequest
from dsd_node.stage.prefix_cache import CachedPrefix
from dsd_node.stage.scheduler import Scheduler
from dsd_node.stage.session import ServedSession
from dsd_node.stage.session_options import SessionOptions
from dsd_node.stage.session_table import SessionTable
from dsd_node.stage.worker_links import WorkerLinks
from dsd_node.uplink.links import Uplink


class SessionOpener:
    def __init__(
        self, source: Model, scheduler: Scheduler, table: SessionTable, channels: SharedChannels, uplink: Uplink,
        metrics: Metrics, links: WorkerLinks, drafts: DraftSources,
    ) -> None:  # fmt: skip
        self._scheduler = scheduler
        self._table, self._kv_allocator = table, table.allocator
        self._channels, self._uplink = channels, uplink
        self._metrics = metrics
        self._links = links
        self._drafts = drafts
        self.grammars = Grammars(source.tokenizer, scheduler.span.vocab_size)

    async def unlock_disk(self, wanted: KvRequest) -> None:
        """Let the prefixes match that the request's caller has left on the disk before this stage started."""
        if self._kv_allocator.disk and wanted.caller:
            await self._kv_allocator.disk.unlock(wanted.caller, wanted.prefix)

    def cached_tokens(self, wanted: KvRequest) -> int:
        """Return how many tokens of the prompt a session would find in memory or on the disk."""
        return self._on_disk(wanted) or self._match(wanted)[1]

    async def open(
        self, session_id: bytes, options: SessionOptions, opening: Opening, next_stage: tuple[Paths, PeerId] | None
    ) -> stage_pb2.OpenSessionResponse:
        """Add a session to the table. Admission comes first, so a refused peer costs no disk read and no connection."""
        allocator, rule = self._kv_allocator, options.rule
        await self._await_cached_prefix(opening.wanted)
        await self._table.preempt_for(session_id, wanted := opening.wanted)
        on_disk = self._on_disk(wanted)
        allocator.admit(session_id, wanted)
        self._table.admitted += 1
        with ExitStack() as finish, ExitStack() as undo:
            undo.callback(self._give_up, session_id)
            finish.callback(asyncio.create_task(opening.keep_alive(self._scheduler)).cancel)
            if on_disk:
                await self._dial(session_id, opening, next_stage, undo)  # Later stages get keepalives during the load.
                await allocator.load_from_disk(wanted, lambda: self._match(wanted)[1])
            claim = opening.claim = allocator.claim(session_id, opening.wanted, self._open_prompts(wanted))
            undo.callback(allocator.cancel, claim)
            await self._dial(session_id, opening, next_stage, undo)
            matcher = await self.grammars.matcher(rule.grammar) if rule and rule.grammar else None
            kv_cache = await self._allocate(claim)
            try:
                downstream = await opening.hand_over()
            except asyncio.CancelledError:
                await allocator.abandon(claim, kv_cache)
                raise
            undo.pop_all()
        session = ServedSession(
            self._scheduler,
            kv_cache,
            options,
            downstream=downstream,
            matcher=matcher,
            metrics=self._metrics,
            caller=wanted.caller,
            cached_tokens=claim.tokens,
            grow=partial(allocator.grow, claim, kv_cache),
            links=self._links,
            drafts=self._drafts,
        )
        self._table.add(session_id, session)
        return stage_pb2.OpenSessionResponse(reserved_bytes=kv_cache.nbytes, kept=claim.cached_tokens)

    def _give_up(self, session_id: bytes) -> None:
        with self._kv_allocator.waits.event() as now:
            self._table.admission.close(session_id, now)

    async def _dial(
        self, session_id: bytes, opening: Opening, next_stage: tuple[Paths, PeerId] | None, undo: ExitStack
    ) -> None:
        """Give an opening session its stream to the next stage, unless it has one."""
        if next_stage is None or opening.downstream is not None:
            return
        opening.is_dialling = True
        channel = await self._channels.shortest(*next_stage)
        opening.is_dialling = False
        channel.is_warm = True
        opening.downstream = Downstream(next_stage[0][0], channel, session_id, self._uplink.to(channel, *next_stage))
        undo.callback(opening.downstream.close)

    async def _allocate(self, claim: KvClaim) -> SessionKvCache:
        """Allocate a claimed KV cache. The backend's refusal is temporary if other sessions hold memory."""
        try:
            return await self._kv_allocator.open(claim)
        except OutOfCapacity as full:
            # Another opening session may have evicted a prefix that has yet to leave the device.
            if full.retry_after is None and (self._table.running or len(self._table.admission.opening) > 1):
                full.retry_after = RETRY_SECONDS
                self._table.admission.on_backend_full(claim.session_id, asyncio.get_running_loop().time())
            raise

    async def _await_cached_prefix(self, wanted: KvRequest) -> None:
        """Wait for a closing session that is about to cache a longer prefix: a retry often arrives during its last pass."""
        while tasks := self._closing_with_prefix(wanted):
            await asyncio.wait(tasks)  # The promise has the deadline.
            if self._claimable(wanted)[1] >= self._match(wanted)[1]:  # Otherwise the best match has begun to close meanwhile.
                return

    def _closing_with_prefix(self, wanted: KvRequest) -> list[asyncio.Task[int]]:
        """Return the tasks of the closing sessions that may leave a better prefix than a new session could claim now."""
        if not self._table.closing:
            return []
        context, length = self._claimable(wanted)
        if context is not None and length == len(wanted.prefix) and not context.replay_rows(length):
            is_copy_costly = context not in self._kv_allocator.kept and length >= LONG_PREFIX_TOKENS
            if not is_copy_costly:  # In a batch, some session with the same system prompt is always closing.
                return []
        if not (longest := self._match(wanted)[1]):
            return []
        closing = [(each.prompt(), task) for each, task in self._table.closing.values() if each.caller == wanted.caller]
        return [task for prompt, task in closing if prompt and _may_extend(prompt, wanted.prefix, longest)]

    def _claimable(self, wanted: KvRequest) -> tuple[CachedPrefix | None, int]:
        """Return the longest prefix that is cached or in a running session, and its length in tokens."""
        if wanted.caller is None or not wanted.prefix:
            return None, 0
        return self._kv_allocator.kept.match(wanted.caller, wanted.prefix, self._open_prompts(wanted))

    def _match(self, wanted: KvRequest) -> tuple[CachedPrefix | None, int]:
        """Return the longest prefix that is cached or about to be, and its length in tokens."""
        if wanted.caller is None or not wanted.prefix:
            return None, 0
        sessions = (session for session, _ in self._table.closing.values() if session.caller == wanted.caller)
        closing = [prompt for session in sessions if (prompt := session.prompt())]
        return self._kv_allocator.kept.match(wanted.caller, wanted.prefix, [*self._open_prompts(wanted), *closing])

    def _on_disk(self, wanted: KvRequest) -> int:
        """Return the tokens of the prompt that the disk has, or 0 unless they are worth loading."""
        disk = self._kv_allocator.disk
        length = disk.match(wanted.caller, wanted.prefix) if disk and wanted.caller and wanted.prefix else 0
        return length if length and is_worth_loading(length, self._match(wanted)[1], wanted.prefix) else 0

    def _open_prompts(self, wanted: KvRequest) -> list[CachedPrefix]:
        """Return the prefilled prompts of the same caller's open sessions."""
        sessions = self._table.running.values() if wanted.prefix else ()
        return [prompt for session in sessions if session.caller == wanted.caller and (prompt := session.prompt())]


def _may_extend(prompt: CachedPrefix, wanted: PrefixHashes, longest: int) -> bool:
    """Return whether a prompt, together with its answer, may match at least `longest` tokens."""
    length = prompt.text.match_length(wanted)
    return length >= longest or length > max(0, len(prompt.text) - BLOCK)
