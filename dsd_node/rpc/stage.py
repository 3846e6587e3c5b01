"""The gRPC service of a pipeline stage."""

import asyncio
import logging
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import ExitStack, suppress
from functools import partial
from typing import Any, TypeAlias, TypeVar

from dsd_core.decoding.choice.target import ChoiceRule
from dsd_core.decoding.ids import ROOT, TreeTokenId
from dsd_core.errors import DsdError, OutOfCapacity, PeerLost, ProtocolError, Refused, TimedOut
from dsd_core.grammar import RELEASE
from dsd_core.grammar.grammars import Grammars
from dsd_core.grammar.matcher import Matcher
from dsd_core.membership.ids import PeerId
from dsd_core.membership.record import State
from dsd_core.model.draft_head import head_of, passes_taps
from dsd_core.model.host_memory import trim_heap
from dsd_core.model.images import image_support_of
from dsd_core.model.interface import Model, SessionKvCache, Span, tokens_within
from dsd_core.model.replay import ReplayingSpan
from dsd_core.network.cpu_tag import cpu_tag
from dsd_core.network.paths import Paths
from dsd_core.network.shared_channels import SharedChannels
from dsd_core.network.transport import PLAINTEXT_PEER_ID, Transport
from dsd_core.tasks import first_of
from dsd_core.wire import VERSIONS
from dsd_core.wire.activations import Activations, activations_from_wire, activations_to_wire
from dsd_core.wire.bandwidth import bandwidths_to_wire
from dsd_core.wire.codec import caller_tag_from_wire, prefix_from_wire, rule_from_wire, session_id_from_wire
from dsd_core.wire.costs import costs_to_wire
from dsd_core.wire.heads import head_info_to_wire
from dsd_core.wire.hidden import dtype_to_wire
from dsd_core.wire.images import image_support_to_wire, images_from_wire
from dsd_core.wire.v1 import stage_pb2, stage_pb2_grpc
from dsd_core.wire.versions import versions_from_wire
from dsd_node.limits.quotas import MAX_SESSIONS, Quotas
from dsd_node.limits.retry_hints import RETRY_SECONDS
from dsd_node.metrics import Metrics
from dsd_node.rpc.early_streams import EarlyStreams
from dsd_node.rpc.open_request import next_stage_of, peer_of, require_layers
from dsd_node.stage.bandwidth import BandwidthMeter
from dsd_node.stage.downstream import Downstream
from dsd_node.stage.kv_allocator import KvAllocator, KvClaim, KvRequest
from dsd_node.stage.prefix_cache import CachedPrefix, Caller
from dsd_node.stage.scheduler import Scheduler
from dsd_node.stage.session import ServedSession, session_ended
from dsd_node.stage.session_taps import SessionTaps

log = logging.getLogger(__name__)

MAX_IDLE_SECONDS = 1800
"""The upper limit on a session's idle timeout, in seconds, whatever its client requests. Idle sessions hold KV cache."""
DRAIN_POLL_SECONDS = 0.05
"""The interval in seconds at which a draining node checks for active sessions."""
QUIET_SECONDS = 10.0
"""Seconds without a frame until a session is idle. A draining node does not wait for it, and a full node may preempt it."""
OPENING_SECONDS = 10.0
"""Seconds that a stream may wait for its session to open. The OpenSession call takes another route and may be queued."""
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
    ) -> None:
        """Create the service. `keep_seconds` is the prefix cache lifetime; 0 disables prefix caching."""
        self.links = BandwidthMeter(transport)
        self._activations, self._platform = activations, platform
        self._source = source
        self._scheduler = scheduler
        self._transport = transport
        self._quotas = quotas
        self._metrics = metrics or Metrics()
        self._channels = SharedChannels(transport)
        self._grammars = Grammars(source.tokenizer, scheduler.span.vocab_size)
        self._sessions: dict[bytes, ServedSession] = {}
        self._kv_allocator = KvAllocator(scheduler, quotas, keep_seconds)
        self._closing: dict[bytes, tuple[ServedSession, asyncio.Task[int]]] = {}
        """The sessions that are closing, each with a task that returns the number of tokens cached."""
        self._early_streams = EarlyStreams()
        self._needs_trim = False
        """Whether a session has closed since free heap memory was last returned to the operating system."""
        self._draining = False
        self._opening = 0
        """The sessions that have been admitted, and are waiting for their KV cache."""

    async def Describe(self, request: stage_pb2.DescribeRequest, context: Context) -> stage_pb2.DescribeResponse:
        VERSIONS.agree(versions_from_wire(request.protocol_version, request.oldest_protocol_version), peer="the caller")
        span, shape = self._scheduler.span, self._source.shape
        pass_rows, pass_micros = costs_to_wire(self._scheduler.costs.curve())
        downstream_peers, downstream_bandwidths = bandwidths_to_wire(self.links.bandwidths)
        return stage_pb2.DescribeResponse(
            protocol_version=VERSIONS.newest,
            oldest_protocol_version=VERSIONS.oldest,
            model=self._source.name,
            manifest_hash=bytes.fromhex(shape.manifest_hash),
            fingerprint=bytes.fromhex(shape.fingerprint),
            first_layer=span.layers.start,
            end_layer=span.layers.stop,
            num_layers=shape.num_layers,
            hidden_size=shape.hidden_size,
            vocab_size=shape.vocab_size,
            dtype=dtype_to_wire(span.states),
            max_positions=shape.stated_positions,
            draining=self._draining,
            llguidance=RELEASE,
            sessions_grow=True,
            most_capacity=tokens_within(span, self._quotas.max_reservation(self._transport.caller(context))),
            pass_rows=pass_rows,
            pass_micros=pass_micros,
            cpu_tag=cpu_tag(request.cpu_salt) if self._scheduler.uses_cpu else b"",
            activations=activations_to_wire(self._activations() or Activations.FP32),
            state_width=span.hidden_size,
            downstream_peers=downstream_peers,
            downstream_bandwidths=downstream_bandwidths,
            accepts_prunes=True,
            prefers_chains=isinstance(span, ReplayingSpan),
            dials_relays=True,
            shares_prefixes=self._kv_allocator.kept.seconds > 0,
            head=head_info_to_wire(head.info) if (head := head_of(span)) else None,
            passes_taps=passes_taps(span),
            images=image_support_to_wire(image_support_of(span)),
            platform=self._platform,
        )

    async def OpenSession(self, request: stage_pb2.OpenSessionRequest, context: Context) -> stage_pb2.OpenSessionResponse:
        owner = self._transport.caller(context)
        session_id = session_id_from_wire(request.session_id)
        require_layers(request, self._scheduler.span.layers)
        rule = self._rule(request)
        activations = activations_from_wire(request.activations)
        taps = SessionTaps.of(request, self._scheduler.span, self._source.shape.num_layers)
        images = images_from_wire(request, image_support_of(self._scheduler.span))
        upstream = peer_of(request.upstream_peer) if request.upstream_peer else owner
        next_stage = next_stage_of(request)
        wanted = self._kv_request(owner, request)
        await self._await_cached_prefix(wanted)
        self._check_admissible(session_id, wanted.max_tokens or wanted.initial_tokens)
        self._opening += 1
        try:
            claim, kv_cache, downstream, matcher = await self._reserve(session_id, wanted, next_stage, rule)
        finally:
            self._opening -= 1
        self._sessions[session_id] = ServedSession(
            self._scheduler,
            kv_cache,
            owner=owner,
            upstream=upstream,
            downstream=downstream,
            rule=rule,
            matcher=matcher,
            metrics=self._metrics,
            idle_seconds=min(request.idle_seconds or MAX_IDLE_SECONDS, MAX_IDLE_SECONDS),
            now=asyncio.get_running_loop().time(),
            caller=wanted.caller,
            read=claim.tokens,
            most=wanted.max_tokens,
            grow=partial(self._kv_allocator.grow, claim, kv_cache) if wanted.max_tokens else None,
            reports_prefill=request.reports_prefill,
            taps=taps,
            activations=activations,
            images=images,
        )
        if next_stage is not None:
            self.links.on_session(*next_stage)
        self._early_streams.notify_opened(session_id)
        await asyncio.sleep(0)  # A stream that has waited for this goes first.
        log.info("session %s opened: %d positions, %d bytes", session_id.hex()[:8], kv_cache.capacity, kv_cache.nbytes)
        return stage_pb2.OpenSessionResponse(reserved_bytes=kv_cache.nbytes, kept=claim.cached_tokens)

    async def CloseSession(self, request: stage_pb2.CloseSessionRequest, context: Context) -> stage_pb2.CloseSessionResponse:
        """Close a session and report how many tokens were cached. Its stream may already have started closing it."""
        session_id = bytes(request.session_id)
        session = self._sessions.get(session_id) or self._closing.get(session_id, (None,))[0]
        if session is None or session.owner != self._transport.caller(context):
            return stage_pb2.CloseSessionResponse()
        session.ends_at(TreeTokenId(request.keep))
        return stage_pb2.CloseSessionResponse(kept=await self._close(session_id, session_ended()))

    async def StreamFrames(
        self, request_iterator: AsyncIterator[stage_pb2.StreamFramesRequest], context: Context
    ) -> stage_pb2.StreamFramesResponse:
        first = await _first(request_iterator, stage_pb2.StreamFramesRequest())
        session_id = bytes(first.session_id)
        caller = self._transport.caller(context)
        session = await self._session(session_id, caller, lambda open_one: open_one.upstream, first.ByteSize())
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

    async def StreamVerdicts(
        self, request: stage_pb2.StreamVerdictsRequest, context: Context
    ) -> AsyncIterator[stage_pb2.StreamVerdictsResponse]:
        caller = self._transport.caller(context)
        session = await self._session(bytes(request.session_id), caller, lambda open_one: open_one.owner)
        async for batch in session.verdicts():
            yield batch

    async def StreamPrunes(
        self, request_iterator: AsyncIterator[stage_pb2.StreamPrunesRequest], context: Context
    ) -> stage_pb2.StreamPrunesResponse:
        first = await _first(request_iterator, stage_pb2.StreamPrunesRequest())
        session = self._sessions.get(bytes(first.session_id))
        if session is None or session.owner != self._transport.caller(context):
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
        if session is None or session.upstream != self._transport.caller(context):
            return stage_pb2.CheckProgressResponse()
        return stage_pb2.CheckProgressResponse(advancing=session.is_advancing)

    async def close_idle(self, *, every: float = 1.0) -> None:
        """Periodically close timed-out sessions, expire cached prefixes, and preempt idle sessions that block others."""
        while True:
            await asyncio.sleep(every)
            now = asyncio.get_running_loop().time()
            for session_id, session in list(self._sessions.items()):
                if reason := session.overdue(now):
                    await self._end(session_id, reason)
            await self._kv_allocator.drop_expired(now)
            await self._preempt(self._quotas.to_preempt(self._idle_sessions()))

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

    def is_idle(self) -> bool:
        """Return whether no session has had a frame lately."""
        now = asyncio.get_running_loop().time()
        return not any(one.frames_here or now - one.last_frame_at < QUIET_SECONDS for one in self._sessions.values())

    async def drain(self) -> None:
        """Refuse new sessions, ask clients to migrate the open ones, and wait until none is active."""
        self._draining = True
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
        self._disable_prefix_caching()
        for session_id in list(self._sessions):
            await self._close(session_id, session_ended())
        await asyncio.gather(*(task for _, task in self._closing.values()))
        await self._kv_allocator.drop_all()
        await self._channels.close()

    def _rule(self, request: stage_pb2.OpenSessionRequest) -> ChoiceRule | None:
        """Return the sampling rule on the last stage, or None on other stages, where the request must name the next peer."""
        ends = self._scheduler.span.ends
        if ends != request.HasField("sampling") or ends == bool(request.downstream and request.downstream_peer):
            raise ProtocolError("a session needs sampling parameters on the last stage, and a downstream stage on any other")
        return rule_from_wire(request.sampling) if ends else None

    def _kv_request(self, owner: PeerId, request: stage_pb2.OpenSessionRequest) -> KvRequest:
        """Build the KV cache request of a new session. Without authentication, only the tag separates callers' prefixes."""
        has_name = owner != PLAINTEXT_PEER_ID or request.caller_tag
        keeps = request.keep and has_name and not self._draining and self._kv_allocator.kept.seconds > 0
        # A KV cache that was computed from compressed activations must not serve a session with another format.
        caller = Caller(owner, bytes([request.activations]) + caller_tag_from_wire(request.caller_tag)) if keeps else None
        return KvRequest(
            owner,
            request.capacity,
            max(request.most_capacity, request.capacity) if request.most_capacity else None,
            caller,
            prefix_from_wire(request.beginning),
            request.beginning.is_expected,
        )

    async def _await_cached_prefix(self, wanted: KvRequest) -> None:
        """Wait for a closing session that is about to cache a longer prefix: a retry often arrives during its last pass."""
        if wanted.caller is None or not wanted.prefix:
            return
        closing = {
            prompt: task
            for session, task in self._closing.values()
            if session.caller == wanted.caller and (prompt := session.prompt())
        }
        if closing:
            best, _ = self._kv_allocator.kept.match(wanted.caller, wanted.prefix, [*self._open_prompts(wanted), *closing])
            if best in closing:
                await asyncio.wait([closing[best]], timeout=OPENING_SECONDS / 2)

    def _open_prompts(self, wanted: KvRequest) -> list[CachedPrefix]:
        """Return the prefilled prompts of the same caller's open sessions."""
        sessions = self._sessions.values() if wanted.prefix else ()
        return [prompt for session in sessions if session.caller == wanted.caller and (prompt := session.prompt())]

    async def _reserve(
        self, session_id: bytes, wanted: KvRequest, next_stage: tuple[Paths, PeerId] | None, rule: ChoiceRule | None
    ) -> tuple[KvClaim, SessionKvCache, Downstream | None, Matcher | None]:
        """Acquire a new session's resources. The quota comes first, so a refused peer causes no compute and no connection."""
        await self._preempt(self._kv_allocator.to_preempt_for(session_id, wanted, self._idle_sessions()))
        claim = self._kv_allocator.claim(session_id, wanted, self._open_prompts(wanted))
        with ExitStack() as undo:
            undo.callback(self._kv_allocator.cancel, claim)
            downstream = None
            if next_stage is not None:
                downstream = Downstream(next_stage[0][0], await self._channels.shortest(*next_stage), session_id)
                undo.callback(downstream.close)
            matcher = await self._grammars.matcher(rule.grammar) if rule and rule.grammar else None
            kv_cache = await self._allocate(claim)
            undo.pop_all()
        return claim, kv_cache, downstream, matcher

    async def _allocate(self, claim: KvClaim) -> SessionKvCache:
        """Allocate a claimed KV cache. The backend's refusal is temporary if other sessions hold memory."""
        try:
            return await self._kv_allocator.open(claim)
        except OutOfCapacity as full:
            if full.retry_after is None and self._sessions:
                full.retry_after = RETRY_SECONDS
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
        """Prevent the open sessions from entering the prefix cache when they close."""
        for session in self._sessions.values():
            session.caller = None

    def _check_admissible(self, session_id: bytes, capacity: int) -> None:
        if self._draining:
            raise Refused("the node is being shut down and takes no more sessions; open this one at another")
        if session_id in self._quotas:
            raise Refused("this session id is already in use; generate another")
        if not 0 < capacity <= self._source.shape.max_positions:
            raise Refused(f"the model serves 1 to {self._source.shape.max_positions} positions, not {capacity}; ask for fewer")

    async def _session(
        self, session_id: bytes, caller: PeerId, entitled: Callable[[ServedSession], PeerId], holding: int = 0
    ) -> ServedSession:
        """Wait until the session is open and return it, if `caller` is the `entitled` peer.

        Any other caller is refused as if the session did not exist. `holding` is the size in bytes of the waiting message.
        """
        with suppress(TimeoutError):
            async with asyncio.timeout(OPENING_SECONDS):
                while True:
                    session = self._sessions.get(session_id)
                    if session is not None and entitled(session) == caller:
                        return session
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
            self._quotas.mark_known(session.owner)
            self._quotas.mark_known(session.upstream)
        log.info("session %s closed: %s", session_id.hex()[:8], reason)
        return kept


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
