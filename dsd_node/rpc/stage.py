"""The gRPC service of a pipeline stage."""

import asyncio
import logging
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import ExitStack, suppress
from dataclasses import replace
from functools import partial
from typing import Any, TypeAlias, TypeVar

from dsd_core.decoding.choice.target import ChoiceRule
from dsd_core.decoding.ids import ROOT, TreeTokenId
from dsd_core.decoding.prefix_hashes import BLOCK, PrefixHashes
from dsd_core.errors import DsdError, OutOfCapacity, PeerLost, Refused, TimedOut
from dsd_core.grammar.grammars import Grammars
from dsd_core.grammar.matcher import Matcher
from dsd_core.hub.weights_id import weights_id_to_wire
from dsd_core.membership.ids import PeerId
from dsd_core.membership.record import State
from dsd_core.model.host_memory import trim_heap
from dsd_core.model.interface import Model, SessionKvCache, Span, tokens_within
from dsd_core.network.links.paths import Paths
from dsd_core.network.relaying.origins import origin_of
from dsd_core.network.rpc.shared_channels import SharedChannels
from dsd_core.network.status import LOADING
from dsd_core.network.transport import PLAINTEXT_PEER_ID, Transport
from dsd_core.tasks import cancel_all, first_of
from dsd_core.wire import VERSIONS
from dsd_core.wire.activations import Activations
from dsd_core.wire.bandwidth import bandwidths_to_wire
from dsd_core.wire.codec import caller_tag_from_wire, prefix_from_wire, session_id_from_wire
from dsd_core.wire.profile import profile_to_wire
from dsd_core.wire.v1 import stage_pb2, stage_pb2_grpc
from dsd_core.wire.versions import versions_from_wire
from dsd_node.limits.quotas import MAX_SESSIONS, Quotas
from dsd_node.limits.retry_hints import RETRY_SECONDS
from dsd_node.metrics import Metrics
from dsd_node.rpc.description import describe_formats, describe_span
from dsd_node.rpc.early_streams import EarlyStreams
from dsd_node.rpc.open_request import MAX_IDLE_SECONDS, next_stage_of, session_options
from dsd_node.rpc.promised_sessions import Opening, PromisedSessions
from dsd_node.stage.bandwidth import BandwidthMeter
from dsd_node.stage.disk.cache import DiskPrefixCache, is_worth_loading
from dsd_node.stage.downstream import Downstream
from dsd_node.stage.kv_allocator import KvAllocator, KvClaim, KvRequest
from dsd_node.stage.prefill_queue import MAX_ANNOUNCED_ROWS
from dsd_node.stage.prefix_cache import CachedPrefix, Caller
from dsd_node.stage.profiler import Profiler
from dsd_node.stage.scheduler import Scheduler
from dsd_node.stage.session import KEEPALIVE_SECONDS, ServedSession, session_ended
from dsd_node.stage.session_options import SessionOptions
from dsd_node.uplink.links import Uplink
from dsd_node.uplink.reassembly import NO_LIMIT

log = logging.getLogger(__name__)

DRAIN_POLL_SECONDS = 0.05
"""The interval in seconds at which a draining node checks for active sessions."""
QUIET_SECONDS = 10.0
"""Seconds without a frame until a session is idle. A draining node does not wait for it, and a full node may preempt it."""
OPENING_SECONDS = 10.0
"""Seconds that a stream may wait for its session to open. The OpenSession call takes another route and may be queued."""
MAX_CLOSING_WAIT_SECONDS = 0.6
"""After this long, CloseSession reports the tokens that are about to be cached. Clients of every release wait one second."""
QUEUE_POLL_SECONDS = 2.0
"""The longest time for which a QueueSession call waits for admission, before it reports the position."""
FAR_POSITION, FAR_POLL_SECONDS = 8, 5.0
"""Beyond this position a call waits longer, so that a long queue takes little time from the running sessions."""
KV_MEMORY_FRACTION = 0.8
"""The fraction of the free memory, after the weights are loaded, that is budgeted for the KV cache."""

Request = TypeVar("Request")
Context: TypeAlias = Any
"""The gRPC servicer context, whose type parameters differ between methods."""


class StageService(stage_pb2_grpc.StageServiceServicer):
    """Opens and closes the sessions of a stage, and dispatches each RPC to its session."""

    def __init__(
        self,
        source: Model,
        scheduler: Scheduler,
        transport: Transport,
        quotas: Quotas,
        metrics: Metrics | None = None,
        keep_seconds: float = 0.0,
        activations: Callable[[], Activations | None] = lambda: None,
        platform: stage_pb2.Platform | None = None,
        disk: DiskPrefixCache | None = None,
        is_deterministic: bool = False,
    ) -> None:
        """Create the service. `keep_seconds` is the prefix cache lifetime; 0 disables prefix caching."""
        self._activations, self._platform = activations, platform
        self._is_deterministic = is_deterministic
        self._source = source
        self._scheduler = scheduler
        self._profiler = Profiler(scheduler)
        self._transport = transport
        self._quotas = quotas
        self._metrics = metrics or Metrics()
        self._channels = SharedChannels(transport)
        self.uplink = Uplink(transport, self._channels)
        self.links = BandwidthMeter(transport, self.uplink)
        self._is_closed = False
        self._grammars = Grammars(source.tokenizer, scheduler.span.vocab_size)
        self._sessions: dict[bytes, ServedSession] = {}
        self._kv_allocator = KvAllocator(scheduler, quotas, keep_seconds, disk, self._sessions.values())
        self._queue = self._kv_allocator.queue
        self._closing: dict[bytes, tuple[ServedSession, asyncio.Task[int]]] = {}
        """The sessions that are closing, each with a task that returns the number of tokens cached."""
        self._early_streams = EarlyStreams()
        self._promised = PromisedSessions(self._early_streams.notify_opened)
        scheduler.on_long_wait = self._keep_alive
        self._needs_trim = False
        """Whether a session has closed since free heap memory was last returned to the operating system."""
        self.admitted = 0
        """The number of sessions that have been admitted so far."""
        self._draining = False
        self.is_reloading = False
        """Whether the drain ends in another load, for which clients should wait."""
        self._opening = 0
        """The sessions that have been admitted, and are waiting for their KV cache."""

    async def Describe(self, request: stage_pb2.DescribeRequest, context: Context) -> stage_pb2.DescribeResponse:
        if self._draining and self.is_reloading:
            raise Refused(f"{LOADING}; try again in a moment")
        VERSIONS.agree(versions_from_wire(request.protocol_version, request.oldest_protocol_version), peer="the caller")
        return self.describe(self._transport.caller(context), request.cpu_salt)

    def describe(self, caller: PeerId, cpu_salt: bytes = b"") -> stage_pb2.DescribeResponse:
        description = describe_span(self._source, self._scheduler, cpu_salt)
        peers, bandwidths = bandwidths_to_wire(self.links.bandwidths)
        service = stage_pb2.DescribeResponse(
            draining=self._draining,
            most_capacity=tokens_within(self._scheduler.span, self._quotas.max_reservation(caller)),
            downstream_peers=peers,
            downstream_bandwidths=bandwidths,
            shares_prefixes=self._kv_allocator.kept.seconds > 0,
            has_disk_cache=self._kv_allocator.disk is not None,
            platform=self._platform,
            has_queue=True,
            load=self._load(),
        )
        description.MergeFrom(service)
        description.MergeFrom(describe_formats(self._source, self._scheduler, self._activations(), self._is_deterministic))
        return description

    async def QueueSession(self, request: stage_pb2.QueueSessionRequest, context: Context) -> stage_pb2.QueueSessionResponse:
        caller, session_id = self._transport.caller(context), session_id_from_wire(request.session_id)
        if place := self._queue.get(session_id, caller):
            self._queue.renew(place)
            is_far = self._queue.position(place) > FAR_POSITION
            await self._queue.wait(place, FAR_POLL_SECONDS if is_far else QUEUE_POLL_SECONDS)
        self._check_admissible(session_id, request.reserved_tokens, caller)
        if place is not None and self._queue.get(session_id, caller) is not place:
            raise PeerLost("the place in the queue was given up; join it again")
        if place is None:
            nbytes, is_owner = self._scheduler.span.kv_bytes(request.reserved_tokens), self._is_owners(context)
            place = self._queue.join(session_id, caller, nbytes, is_owner=is_owner, resumes=request.resumed_session_id)
        is_advancing = self._queue.admitted > 0 or self._opening > 0 or self._is_computing()
        return stage_pb2.QueueSessionResponse(position=self._queue.position(place), is_advancing=is_advancing)

    async def OpenSession(self, request: stage_pb2.OpenSessionRequest, context: Context) -> stage_pb2.OpenSessionResponse:
        owner = self._transport.caller(context)
        session_id = session_id_from_wire(request.session_id)
        options = session_options(request, owner, self._scheduler.span, self._source.shape.num_layers, self.links.bandwidths)
        options = replace(options, is_owners=self._is_owners(context))
        if request.weights_id not in (b"", weights_id_to_wire(self._source.weights_id)):
            raise Refused(f"{LOADING}, or has just restarted with other weights; choose a pipeline again")
        opening = Opening(self._kv_request(options, request))
        opener = partial(self._open, session_id, options, opening, next_stage_of(request))
        compiles = bool(options.rule and options.rule.grammar and not self._grammars.is_compiled(options.rule.grammar))

        def may_promise() -> bool:
            return not (opening.is_dialling or self._scheduler.has_stalled)

        if opened := await self._promised.open(session_id, options, opener, compiles=compiles, may_promise=may_promise):
            return opened
        cached_tokens = self._on_disk(opening.wanted) or self._match(opening.wanted)[1]
        return stage_pb2.OpenSessionResponse(kept=opening.promise(cached_tokens))

    async def _open(
        self, session_id: bytes, options: SessionOptions, opening: Opening, next_stage: tuple[Paths, PeerId] | None
    ) -> stage_pb2.OpenSessionResponse:
        wanted = opening.wanted
        await self._await_cached_prefix(wanted)
        self._check_admissible(session_id, wanted.max_tokens or wanted.initial_tokens, options.owner)
        self._opening += 1
        keepalives = asyncio.create_task(opening.keep_alive(self._scheduler)) if options.knows_keepalives else None
        try:
            claim, kv_cache, downstream, matcher = await self._reserve(session_id, opening, next_stage, options.rule)
        finally:
            self._opening -= 1
            if keepalives is not None:
                keepalives.cancel()
        self._sessions[session_id] = ServedSession(
            self._scheduler,
            kv_cache,
            options,
            downstream=downstream,
            matcher=matcher,
            metrics=self._metrics,
            caller=wanted.caller,
            cached_tokens=claim.tokens,
            grow=partial(self._kv_allocator.grow, claim, kv_cache) if wanted.max_tokens else None,
        )
        if next_stage is not None:
            self.links.on_session(*next_stage)
        self._early_streams.notify_opened(session_id)
        await asyncio.sleep(0)  # A stream that has waited for this goes first.
        log.info("session %s opened: %d positions, %d bytes", session_id.hex()[-8:], kv_cache.capacity, kv_cache.nbytes)
        return stage_pb2.OpenSessionResponse(reserved_bytes=kv_cache.nbytes, kept=claim.cached_tokens)

    async def CloseSession(self, request: stage_pb2.CloseSessionRequest, context: Context) -> stage_pb2.CloseSessionResponse:
        """Close a session and report how many tokens were cached. Its stream may already have started closing it."""
        session_id = bytes(request.session_id)
        self._queue.leave(self._queue.get(session_id, self._transport.caller(context)))
        await self._promised.cancel(session_id, self._transport.caller(context))
        session = self._sessions.get(session_id) or self._closing.get(session_id, (None,))[0]
        if session is None or session.options.owner != self._transport.caller(context):
            return stage_pb2.CloseSessionResponse()
        session.ends_at(TreeTokenId(request.keep))
        try:
            async with asyncio.timeout(MAX_CLOSING_WAIT_SECONDS):
                kept = await self._close(session_id, session_ended())
        except TimeoutError:
            kept = self._kv_allocator.caching.get(session) or await self._close(session_id, session_ended())
        return stage_pb2.CloseSessionResponse(kept=kept)

    async def StreamFrames(
        self, request_iterator: AsyncIterator[stage_pb2.StreamFramesRequest], context: Context
    ) -> stage_pb2.StreamFramesResponse:
        first = await _first(request_iterator, stage_pb2.StreamFramesRequest())
        session_id = bytes(first.session_id)
        caller = self._transport.caller(context)
        session = await self._session(session_id, caller, lambda options: options.upstream, first.ByteSize())
        session.attach()
        ended: DsdError = session_ended()
        try:
            await session.serve(request_iterator, first)
        except DsdError as error:
            ended = error
            raise
        finally:
            await self._close(session_id, ended)
        return stage_pb2.StreamFramesResponse()

    async def StreamPieces(
        self, request_iterator: AsyncIterator[stage_pb2.StreamPiecesRequest], context: Context
    ) -> AsyncIterator[stage_pb2.StreamPiecesResponse]:
        """Hand each piece to its session. Any caller but the session's upstream stage is answered as if there were none."""
        caller = self._transport.caller(context)
        async for piece in request_iterator:
            if self._is_closed:  # After a move, a new stream reaches the service that has taken over.
                raise PeerLost("the stage has unloaded its layers; open a new stream")
            limit, session = 0 if piece.session_id else NO_LIMIT, self._sessions.get(piece.session_id)
            if session is not None and session.options.upstream == caller:
                session.pieces.add(piece)
                limit = session.pieces.limit
            yield stage_pb2.StreamPiecesResponse(limit=limit)

    async def StreamVerdicts(
        self, request: stage_pb2.StreamVerdictsRequest, context: Context
    ) -> AsyncIterator[stage_pb2.StreamVerdictsResponse]:
        caller, session_id = self._transport.caller(context), bytes(request.session_id)
        opening = asyncio.create_task(self._session(session_id, caller, lambda options: options.owner))
        try:
            while not (await asyncio.wait([opening], timeout=KEEPALIVE_SECONDS))[0]:
                options = self._promised.options_of(session_id)
                if options and options.owner == caller and options.knows_keepalives and not self._scheduler.has_stalled:
                    yield stage_pb2.StreamVerdictsResponse(waiting=True)
        finally:
            await cancel_all([opening])
        async for batch in opening.result().verdicts():
            yield batch

    async def StreamPrunes(
        self, request_iterator: AsyncIterator[stage_pb2.StreamPrunesRequest], context: Context
    ) -> stage_pb2.StreamPrunesResponse:
        first = await _first(request_iterator, stage_pb2.StreamPrunesRequest())
        session = self._sessions.get(bytes(first.session_id))
        if session is None or session.options.owner != self._transport.caller(context):
            return stage_pb2.StreamPrunesResponse()

        async def read() -> None:
            async for request in request_iterator:
                session.prune(request.nodes)

        session.prune(first.nodes)
        with suppress(PeerLost):  # The normal end of a session.
            await first_of(read(), session.until_closed())
        return stage_pb2.StreamPrunesResponse()

    async def CheckProgress(self, request: stage_pb2.CheckProgressRequest, context: Context) -> stage_pb2.CheckProgressResponse:
        session = self._sessions.get(bytes(request.session_id))
        options = session.options if session else self._promised.options_of(bytes(request.session_id))
        if options is None or options.upstream != self._transport.caller(context):
            return stage_pb2.CheckProgressResponse()
        return stage_pb2.CheckProgressResponse(advancing=session.is_advancing if session else not self._scheduler.has_stalled)

    async def Profile(self, request: stage_pb2.ProfileRequest, context: Context) -> stage_pb2.ProfileResponse:
        is_idle = not (self._sessions or self._opening or self._draining)
        plain = await self._profiler.plain_times(is_idle=is_idle) if request.times_plain_passes else None
        return profile_to_wire(await self._profiler.graph_counts(), plain)

    async def close_idle(self, *, every: float = 1.0) -> None:
        """Periodically close timed-out sessions, expire cached prefixes, and preempt or suspend sessions that block others."""
        while True:
            await asyncio.sleep(every)
            now = asyncio.get_running_loop().time()
            for session_id, session in list(self._sessions.items()):
                if reason := session.overdue(now):
                    await self._end(session_id, reason)
            await self._kv_allocator.drop_expired(now)
            await self._preempt(self._quotas.to_preempt(self._idle_sessions()))
            await self._suspend_if_deadlocked()
            await self._preempt(self._queue.to_preempt(self._idle_sessions()))
            self._queue.advance()

    async def trim_heap(self, *, every: float = 1.0) -> None:
        """Return free heap memory to the operating system whenever the last session has closed. Runs until cancelled."""
        while True:
            await asyncio.sleep(every)
            if self._needs_trim and not (self._sessions or self._closing):
                self._needs_trim = False
                await self._scheduler.run(trim_heap)

    @property
    def state(self) -> State:
        return State.DRAINING if self._draining else State.SERVING

    @property
    def cached_tokens(self) -> int:
        """The tokens of recent conversations that would have to be prefilled again if this stage moved to other layers."""
        return self._kv_allocator.cached_tokens

    def is_idle(self) -> bool:
        """Return whether no session has had a frame lately."""
        now = asyncio.get_running_loop().time()
        return not any(one.frames_here or now - one.last_frame_at < QUIET_SECONDS for one in self._sessions.values())

    @property
    def has_arrivals(self) -> bool:
        """Whether a request is in the queue, or its session is opening."""
        return bool(self._opening or self._queue.waiting or self._queue.admitted)

    async def drain(self) -> None:
        """Refuse new sessions, ask clients to migrate the open ones, and wait until none is active."""
        self._draining = True
        self._queue.close()
        self._disable_prefix_caching()
        await self._kv_allocator.drop_all()
        while not self.is_idle() or self._opening:
            for session in self._sessions.values():
                session.draining = True
            await asyncio.sleep(DRAIN_POLL_SECONDS)

    @property
    def channels(self) -> SharedChannels:
        """The connections to downstream stages."""
        return self._channels

    async def close(self) -> None:
        """End every session and every channel."""
        self._is_closed = True
        self._queue.close()
        await self._promised.close()
        self._disable_prefix_caching()
        for session_id in list(self._sessions):
            await self._end(session_id, session_ended())
        await asyncio.gather(*(task for _, task in self._closing.values()))
        await self._kv_allocator.close()
        await self.uplink.close()
        await self._channels.close()

    def _keep_alive(self) -> None:
        for session in self._sessions.values():
            session.keep_alive()

    def _is_owners(self, context: Context) -> bool:
        return origin_of(context.peer()).is_local(each.interface for each in self._transport.links.own)

    def _is_computing(self) -> bool:
        """Return whether a session has been computed lately, or a long pass or copy is running."""
        now = asyncio.get_running_loop().time()
        return self._scheduler.has_long_job or any(
            now - session.computed_at < QUIET_SECONDS for session in self._sessions.values()
        )

    def _load(self) -> stage_pb2.Load:
        idle = [self._sessions[session_id] for session_id in self._idle_sessions()]
        free_bytes = self._quotas.free_bytes + sum(session.kv_cache.nbytes for session in idle)
        return stage_pb2.Load(
            sessions=self._quotas.sessions - len(idle),
            waiting=self._queue.waiting,
            prefill_rows=min(MAX_ANNOUNCED_ROWS, sum(session.prefill_rows for session in self._sessions.values())),
            free_tokens=tokens_within(self._scheduler.span, free_bytes),
        )

    async def _suspend_if_deadlocked(self) -> None:
        """End the latest of the sessions that wait to grow, if none can. Its client resumes it from the front of the queue."""
        has_stalled = not (self._is_computing() or self._opening or self._closing)
        found = self._quotas.to_suspend(has_stalled=has_stalled)
        if found is None and has_stalled and self._quotas.is_growth_blocked:
            self._queue.withdraw_admission()
        if found is not None and found[0] in self._sessions:
            session_id, allocation = found
            self._queue.hold(session_id, allocation.owner, allocation.wanted)
            reason = OutOfCapacity("the session was suspended to free KV cache; resume it", retry_after=0.0)
            await self._close(session_id, reason)

    def _kv_request(self, options: SessionOptions, request: stage_pb2.OpenSessionRequest) -> KvRequest:
        """Build the KV cache request of a new session. Without authentication, only the tag separates callers' prefixes."""
        owner = options.owner
        has_name = owner != PLAINTEXT_PEER_ID or request.caller_tag
        keeps = request.keep and has_name and not self._draining and self._kv_allocator.kept.seconds > 0
        # Each fixed format has its own prefixes. Those chosen per hop share fp32's, so a new estimate costs no prefill.
        tag = bytes([request.activations]) + caller_tag_from_wire(request.caller_tag) if keeps else b""
        caller = Caller(owner, tag, request.keep_on_disk and self._kv_allocator.disk is not None) if keeps else None
        return KvRequest(
            owner,
            request.capacity,
            options.max_tokens,
            caller,
            prefix_from_wire(request.beginning),
            request.beginning.is_expected,
            min(request.reserved_tokens, options.max_tokens or 0),
            options.is_owners,
        )

    async def _await_cached_prefix(self, wanted: KvRequest) -> None:
        """Wait for a closing session that is about to cache a longer prefix: a retry often arrives during its last pass."""
        if not self._closing or not (longest := self._match(wanted)[1]):
            return
        closing = [(session.prompt(), task) for session, task in self._closing.values() if session.caller == wanted.caller]
        if tasks := [task for prompt, task in closing if prompt and _may_extend(prompt, wanted.prefix, longest)]:
            await asyncio.wait(tasks)  # The promise has the deadline.

    def _match(self, wanted: KvRequest) -> tuple[CachedPrefix | None, int]:
        """Return the longest prefix that is cached or about to be, and its length in tokens."""
        if wanted.caller is None or not wanted.prefix:
            return None, 0
        sessions = (session for session, _ in self._closing.values() if session.caller == wanted.caller)
        closing = [prompt for session in sessions if (prompt := session.prompt())]
        return self._kv_allocator.kept.match(wanted.caller, wanted.prefix, [*self._open_prompts(wanted), *closing])

    def _on_disk(self, wanted: KvRequest) -> int:
        """Return the tokens of the prompt that the disk has, or 0 unless they are worth loading."""
        disk = self._kv_allocator.disk
        length = disk.match(wanted.caller, wanted.prefix) if disk and wanted.caller and wanted.prefix else 0
        return length if length and is_worth_loading(length, self._match(wanted)[1], wanted.prefix) else 0

    def _open_prompts(self, wanted: KvRequest) -> list[CachedPrefix]:
        """Return the prefilled prompts of the same caller's open sessions."""
        sessions = self._sessions.values() if wanted.prefix else ()
        return [prompt for session in sessions if session.caller == wanted.caller and (prompt := session.prompt())]

    async def _reserve(
        self, session_id: bytes, opening: Opening, next_stage: tuple[Paths, PeerId] | None, rule: ChoiceRule | None
    ) -> tuple[KvClaim, SessionKvCache, Downstream | None, Matcher | None]:
        """Acquire a new session's resources. The quota comes first, so a refused peer costs no disk read and no connection."""
        allocator, wanted = self._kv_allocator, opening.wanted
        await self._preempt(allocator.to_preempt_for(session_id, wanted, self._idle_sessions()))
        self._check_admissible(session_id, 1, wanted.owner)
        context, read = (None, on_disk) if (on_disk := self._on_disk(wanted)) else self._match(wanted)
        tokens = allocator.admit(session_id, wanted, read, context)
        self.admitted += 1
        with ExitStack() as undo:
            undo.callback(self._quotas.close_session, session_id)
            if on_disk:
                await self._dial(session_id, opening, next_stage, undo)  # Later stages get keepalives during the load.
                await allocator.load_from_disk(wanted, lambda: self._match(wanted)[1])
            claim = opening.claim = allocator.claim(session_id, opening.wanted, self._open_prompts(wanted), tokens=tokens)
            undo.callback(allocator.cancel, claim)
            await self._dial(session_id, opening, next_stage, undo)
            matcher = await self._grammars.matcher(rule.grammar) if rule and rule.grammar else None
            kv_cache = await self._allocate(claim)
            try:
                downstream = await opening.hand_over()
            except asyncio.CancelledError:
                await allocator.abandon(claim, kv_cache)
                raise
            undo.pop_all()
        return claim, kv_cache, downstream, matcher

    async def _dial(
        self, session_id: bytes, opening: Opening, next_stage: tuple[Paths, PeerId] | None, undo: ExitStack
    ) -> None:
        """Give an opening session its stream to the next stage, unless it has one."""
        if next_stage is None or opening.downstream is not None:
            return
        opening.is_dialling = True
        channel = await self._channels.shortest(*next_stage)
        opening.is_dialling = False
        opening.downstream = Downstream(next_stage[0][0], channel, session_id, self.uplink.to(channel, *next_stage))
        undo.callback(opening.downstream.close)

    async def _allocate(self, claim: KvClaim) -> SessionKvCache:
        """Allocate a claimed KV cache. The backend's refusal is temporary if other sessions hold memory."""
        try:
            return await self._kv_allocator.open(claim)
        except OutOfCapacity as full:
            if full.retry_after is None and self._sessions:
                full.retry_after = RETRY_SECONDS
                if claim.wanted.reserved_tokens:
                    nbytes = self._scheduler.span.kv_bytes(claim.admitted_tokens)
                    self._queue.hold(claim.session_id, claim.wanted.owner, nbytes, is_backend_full=True)
            raise

    def _idle_sessions(self) -> list[bytes]:
        """Return the preemptible sessions, longest idle first. Their prefixes get cached, so a later request can resume."""
        now = asyncio.get_running_loop().time()
        quiet = [
            (session.progress_at, session_id)
            for session_id, session in self._sessions.items()
            if session.caller is not None and not session.frames_here and now - session.progress_at >= QUIET_SECONDS
        ]
        return [session_id for _, session_id in sorted(quiet)]

    async def _preempt(self, sessions: Sequence[bytes]) -> None:
        for session_id in sessions:
            await self._end(session_id, PeerLost("the idle session was preempted to free KV cache; open it again"))

    def _disable_prefix_caching(self) -> None:
        """Prevent the open sessions from entering the prefix cache when they close, unless they go on to the disk."""
        for session in self._sessions.values():
            if session.caller is not None and not session.caller.allows_disk:
                session.caller = None

    def _check_admissible(self, session_id: bytes, capacity: int, caller: PeerId) -> None:
        if self._draining and self.is_reloading:  # The call came just before the move began.
            raise Refused(f"{LOADING}; try again in a moment")
        if self._draining:
            raise Refused("the node is being shut down and takes no more sessions; open this one at another")
        if session_id in self._quotas and not self._queue.get(session_id, caller):
            raise Refused("this session id is already in use; generate another")
        if not 0 < capacity <= self._source.shape.max_positions:
            raise Refused(f"the model serves 1 to {self._source.shape.max_positions} positions, not {capacity}; ask for fewer")

    async def _session(
        self, session_id: bytes, caller: PeerId, entitled: Callable[[SessionOptions], PeerId], holding: int = 0
    ) -> ServedSession:
        """Wait until the session is open and return it, if `caller` is the `entitled` peer.

        Any other caller is refused as if the session did not exist. `holding` is the size in bytes of the waiting message.
        """
        with suppress(TimeoutError):
            async with asyncio.timeout(OPENING_SECONDS) as deadline:
                while True:
                    session = self._sessions.get(session_id)
                    if session is not None and entitled(session.options) == caller:
                        return session
                    if (promised := self._promised.options_of(session_id)) and entitled(promised) == caller:
                        deadline.reschedule(None)
                        with self._early_streams.holding(caller, holding):
                            await self._promised.until_open(session_id)
                        deadline.reschedule(asyncio.get_running_loop().time())
                    else:
                        await self._early_streams.wait_opened(session_id, caller, holding)
        raise Refused("there is no such session here; it may have been closed as idle. Open a new one")

    async def _close(self, session_id: bytes, reason: DsdError) -> int:
        """Close a session and return the number of its tokens that entered the prefix cache."""
        session = self._sessions.pop(session_id, None)
        if session is not None:
            # A separate task frees the resources even if this RPC is cancelled during the session's last forward pass.
            closing = asyncio.create_task(self._release(session_id, session, reason))
            self._closing[session_id] = session, closing
            closing.add_done_callback(lambda _: self._closing.pop(session_id))
        if session_id not in self._closing:
            return 0
        return await asyncio.shield(self._closing[session_id][1])

    async def _end(self, session_id: bytes, reason: DsdError) -> None:
        """Close a session on the node's initiative, without waiting for its owner to report the last committed token."""
        if session := self._sessions.get(session_id):
            session.ends_at(ROOT)
        await self._close(session_id, reason)

    async def _release(self, session_id: bytes, session: ServedSession, reason: DsdError) -> int:
        await session.close(reason)
        kept = await self._kv_allocator.end(session_id, session)
        session.forget()
        self._needs_trim = True
        if session.has_computed:
            self._quotas.mark_known(session.options.owner)
            self._quotas.mark_known(session.options.upstream)
        log.info("session %s closed: %s", session_id.hex()[-8:], reason)
        return kept


def _may_extend(prompt: CachedPrefix, wanted: PrefixHashes, longest: int) -> bool:
    """Return whether a prompt, together with its answer, may match at least `longest` tokens."""
    length = prompt.text.match_length(wanted)
    return length >= longest or length > max(0, len(prompt.text) - BLOCK)


def kv_budget_bytes(span: Span, source: Model) -> int:
    """Return the KV cache budget in bytes for a node that has loaded `span`."""
    most, available = span.kv_bytes(source.shape.max_positions) * MAX_SESSIONS, span.free_bytes()
    return most if available is None else min(most, int(available * KV_MEMORY_FRACTION))


async def _first(requests: AsyncIterator[Request], empty: Request) -> Request:
    """Return a stream's first message, or `empty`. Raises TimedOut, since no session's idle timeout applies yet."""
    try:
        async with asyncio.timeout(MAX_IDLE_SECONDS):
            return await anext(requests, empty)
    except TimeoutError:
        raise TimedOut(f"the stream has named no session for {MAX_IDLE_SECONDS} seconds; open a new one") from None
