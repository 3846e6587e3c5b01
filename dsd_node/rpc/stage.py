"""The gRPC service of a pipeline stage."""

import asyncio
import math
import time
from collections.abc import AsyncIterator, Callable
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Any, TypeAlias, TypeVar

from dsd_core.errors import Code, DsdError, OutOfCapacity, PeerLost, Refused, TimedOut
from dsd_core.membership.ids import PeerId
from dsd_core.membership.record import State
from dsd_core.network.access.control import Right
from dsd_core.network.links.paths import Paths
from dsd_core.network.relaying.origins import origin_of
from dsd_core.network.rpc.shared_channels import SharedChannels
from dsd_core.network.status import LOADING
from dsd_core.network.transport import PLAINTEXT_PEER_ID, Transport
from dsd_core.speculation.ids import TreeTokenId
from dsd_core.system.tasks import cancel_all, first_of
from dsd_core.wire.activations import Activations
from dsd_core.wire.bandwidth import bandwidths_to_wire
from dsd_core.wire.codec import caller_tag_from_wire, prefix_from_wire, session_id_from_wire
from dsd_core.wire.profile import profile_to_wire
from dsd_core.wire.v1 import stage_pb2, stage_pb2_grpc
from dsd_core.wire.versions import require_current_caller
from dsd_engine.model.host_memory import trim_heap
from dsd_engine.model.interface import Model, Span, tokens_within
from dsd_engine.model.worker_link import linking_worker
from dsd_engine.weights.hub.weights_id import weights_id_to_wire
from dsd_node.limits.admission import AdmissionPhase
from dsd_node.limits.quotas import MAX_SESSIONS, Quotas
from dsd_node.metrics import Metrics
from dsd_node.rpc.description import describe_formats, describe_span
from dsd_node.rpc.open_request import MAX_IDLE_SECONDS, next_stage_of, session_options
from dsd_node.rpc.promised_sessions import EarlyStreams, Opening, PromisedSessions
from dsd_node.rpc.session_opener import SessionOpener
from dsd_node.stage.bandwidth import BandwidthMeter
from dsd_node.stage.disk.cache import DISK_KEY_BYTES, DiskPrefixCache
from dsd_node.stage.draft_sources import DraftSources
from dsd_node.stage.known_chats import KnownChats
from dsd_node.stage.kv_allocator import KvRequest
from dsd_node.stage.prefix_cache import Caller
from dsd_node.stage.profiler import Profiler
from dsd_node.stage.scheduler import Scheduler
from dsd_node.stage.session import KEEPALIVE_SECONDS, ServedSession, session_ended
from dsd_node.stage.session_options import SessionOptions
from dsd_node.stage.session_table import SessionTable
from dsd_node.stage.worker_links import WorkerLinks
from dsd_node.uplink.links import Uplink
from dsd_node.uplink.reassembly import NO_LIMIT

OPENING_SECONDS = 10.0
"""Seconds that a stream may wait for its session to open. The OpenSession call takes another route and may be queued."""
MAX_CLOSING_WAIT_SECONDS = 0.6
"""The time after which CloseSession reports the tokens that are about to be cached. Clients wait one second."""
AWAITING_PROBE_SECONDS = 10.0
"""How long the probe of a request that waits for another stage counts. On a busy machine, its probes are seconds apart."""
KV_MEMORY_FRACTION = 0.8
"""The fraction of the free memory, after the weights are loaded, that is budgeted for the KV cache."""

Request = TypeVar("Request")
Context: TypeAlias = Any
"""The gRPC servicer context, whose type parameters differ between methods."""


class StageService(stage_pb2_grpc.StageServiceServicer):
    """Authenticates each RPC, and dispatches it to the queue, the opener or its session."""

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
        chats: KnownChats | None = None,
    ) -> None:
        """Create the service. `keep_seconds` is the prefix cache lifetime; 0 disables prefix caching."""
        self._activations, self._platform = activations, platform
        self._is_deterministic = is_deterministic
        self._chats = chats or KnownChats()
        self._source = source
        self._scheduler = scheduler
        self._profiler = Profiler(scheduler)
        self._transport = transport
        self._quotas = quotas
        self.channels = SharedChannels(transport)
        """The connections to downstream stages."""
        self.uplink = Uplink(transport, self.channels)
        self.links = BandwidthMeter(transport, self.uplink)
        self.worker_links = WorkerLinks(linking_worker(scheduler.span), self.channels, transport)
        self.sessions = SessionTable(scheduler, quotas, keep_seconds, disk)
        self._kv_allocator, self._admission = self.sessions.allocator, self.sessions.admission
        self.drafts = DraftSources(scheduler)
        self._opener = SessionOpener(
            source, scheduler, self.sessions, self.channels, self.uplink, metrics or Metrics(), self.worker_links, self.drafts
        )
        self._early_streams = EarlyStreams()
        self._promised = PromisedSessions(self._early_streams.notify_opened)
        self._awaited_until = -math.inf

    @property
    def has_waiting_request(self) -> bool:
        """Whether a request waits here, or for another stage of its pipeline to wake."""
        return self.sessions.has_arrivals or time.monotonic() < self._awaited_until

    async def Describe(self, request: stage_pb2.DescribeRequest, context: Context) -> stage_pb2.DescribeResponse:
        require_current_caller(request.protocol_version)
        if self.sessions.reloads:
            self.sessions.require_serving()
        if request.awaits_stage:
            self._awaited_until = time.monotonic() + AWAITING_PROBE_SECONDS
        description = self.describe(caller := self._transport.caller(context), request.cpu_salt)
        if request.HasField("lookup"):
            prefix = prefix_from_wire(request.lookup.beginning)
            wanted = KvRequest(caller, 0, 0, self._caller_of(caller, request.lookup), prefix)
            await self._opener.unlock_disk(wanted)
            description.cached_tokens = self._opener.cached_tokens(wanted)
        return description

    def describe(self, caller: PeerId, cpu_salt: bytes = b"") -> stage_pb2.DescribeResponse:
        description = describe_span(self._source, self._scheduler, cpu_salt)
        peers, bandwidths = bandwidths_to_wire(self.links.bandwidths)
        service = stage_pb2.DescribeResponse(
            draining=self.sessions.state is State.DRAINING,
            max_session_tokens=tokens_within(self._scheduler.span, self._quotas.max_reservation(caller)),
            downstream_peers=peers,
            downstream_bandwidths=bandwidths,
            shares_prefixes=self._kv_allocator.kept.seconds > 0,
            has_disk_cache=self._kv_allocator.disk is not None,
            platform=self._platform,
            load=self.sessions.load(),
            late_inputs=self.worker_links.report(),
            draft_micros=math.ceil(1e6 * (self.drafts.draft_seconds or 0.0)),
        )
        description.MergeFrom(service)
        description.MergeFrom(describe_formats(self._source, self._scheduler, self._activations(), self._is_deterministic))
        return description

    async def QueueSession(self, request: stage_pb2.QueueSessionRequest, context: Context) -> stage_pb2.QueueSessionResponse:
        caller, session_id = self._transport.caller(context), session_id_from_wire(request.session_id)
        admission, waits, resumes = self._admission, self._kv_allocator.waits, request.resumed_session_id
        if place := admission.queue.get(session_id, caller):
            await waits.poll(place)
        self.sessions.require_serving(has_begun=bool(resumes))
        self._require_positions(request.reserved_tokens)
        with waits.event() as now:
            nbytes = self._scheduler.span.kv_bytes(request.reserved_tokens)
            place = place or admission.join(session_id, caller, nbytes, now, is_owner=self._is_owners(context), resumes=resumes)
        if admission.queue.get(session_id, caller) is not place:
            raise PeerLost("the place in the queue was given up", "join it again")
        is_advancing = admission.is_advancing(now) or self._scheduler.has_long_job
        return stage_pb2.QueueSessionResponse(position=admission.queue.position(place), is_advancing=is_advancing)

    async def OpenSession(self, request: stage_pb2.OpenSessionRequest, context: Context) -> stage_pb2.OpenSessionResponse:
        owner = self._transport.caller(context)
        session_id = session_id_from_wire(request.session_id)
        options = session_options(request, owner, self._scheduler.span, self._source.shape.num_layers, self.links.bandwidths)
        options = replace(options, is_owners=self._is_owners(context))
        if request.weights_id not in (b"", weights_id_to_wire(self._source.weights_id)):
            raise Refused(f"{LOADING}, or has just restarted with other weights", "choose a pipeline again", code=Code.LOADING)
        self._require_positions(options.max_tokens)
        opening = Opening(self._kv_request(options, request))
        await self._opener.unlock_disk(opening.wanted)  # A promise of the cached tokens depends on it.
        opener = partial(self._open, session_id, options, opening, next_stage_of(request))
        compiles = bool(options.rule and options.rule.grammar and not self._opener.grammars.is_compiled(options.rule.grammar))

        def may_promise() -> bool:
            return not (opening.is_dialling or self._scheduler.has_stalled)

        if opened := await self._promised.open(session_id, options, opener, compiles=compiles, may_promise=may_promise):
            return opened
        return stage_pb2.OpenSessionResponse(kept=opening.promise(self._opener.cached_tokens(opening.wanted)))

    async def _open(
        self, session_id: bytes, options: SessionOptions, opening: Opening, next_stage: tuple[Paths, PeerId] | None
    ) -> stage_pb2.OpenSessionResponse:
        opened = await self._opener.open(session_id, options, opening, next_stage)
        if next_stage is not None:
            self.links.on_session(*next_stage)
        self._early_streams.notify_opened(session_id)
        await asyncio.sleep(0)  # A stream that has waited for this goes first.
        return opened

    async def CloseSession(self, request: stage_pb2.CloseSessionRequest, context: Context) -> stage_pb2.CloseSessionResponse:
        """Close a session and report how many tokens were cached. Its stream may already have started closing it."""
        caller, session_id = self._transport.caller(context), bytes(request.session_id)
        with self._kv_allocator.waits.event():
            self._admission.queue.remove(session_id, caller)
        await self._promised.cancel(session_id, caller)
        session = self.sessions.running.get(session_id) or self.sessions.closing.get(session_id, (None,))[0]
        if session is None or session.options.owner != caller:
            return stage_pb2.CloseSessionResponse()
        session.ends_at(TreeTokenId(request.keep))
        try:
            async with asyncio.timeout(MAX_CLOSING_WAIT_SECONDS):
                kept = await self.sessions.close(session_id, session_ended())
        except TimeoutError:
            kept = self._kv_allocator.caching.get(session) or await self.sessions.close(session_id, session_ended())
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
            if isinstance(ended, OutOfCapacity):  # A client that hears this late takes a suspension for a failure.
                self.sessions.stop(session_id, ended)
            else:
                await self.sessions.close(session_id, ended)
        return stage_pb2.StreamFramesResponse()

    async def StreamPieces(
        self, request_iterator: AsyncIterator[stage_pb2.StreamPiecesRequest], context: Context
    ) -> AsyncIterator[stage_pb2.StreamPiecesResponse]:
        """Hand each piece to its session. Any caller but the session's upstream stage is answered as if there were none."""
        caller = self._transport.caller(context)
        async for piece in request_iterator:
            # After a move, a new stream reaches the service that has taken over.
            if self._admission.phase is AdmissionPhase.CLOSED:
                raise PeerLost("the stage has unloaded its layers", "open a new stream")
            limit, session = 0 if piece.session_id else NO_LIMIT, self.sessions.running.get(piece.session_id)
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
                if options and options.owner == caller and not self._scheduler.has_stalled:
                    yield stage_pb2.StreamVerdictsResponse(waiting=True)
        finally:
            await cancel_all([opening])
        async for batch in opening.result().verdicts.read():
            yield batch

    async def StreamPrunes(
        self, request_iterator: AsyncIterator[stage_pb2.StreamPrunesRequest], context: Context
    ) -> stage_pb2.StreamPrunesResponse:
        first = await _first(request_iterator, stage_pb2.StreamPrunesRequest())
        session = self.sessions.running.get(bytes(first.session_id))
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
        session = self.sessions.running.get(bytes(request.session_id))
        options = session.options if session else self._promised.options_of(bytes(request.session_id))
        if options is None or self._transport.caller(context) not in (options.upstream, options.owner):
            return stage_pb2.CheckProgressResponse()
        if session is None:
            return stage_pb2.CheckProgressResponse(advancing=not self._scheduler.has_stalled, idle_seconds=0.0)
        return stage_pb2.CheckProgressResponse(advancing=session.is_advancing, idle_seconds=session.idle_seconds)

    async def Profile(self, request: stage_pb2.ProfileRequest, context: Context) -> stage_pb2.ProfileResponse:
        def is_idle() -> bool:  # A session may open during either measurement.
            return self.sessions.state is State.SERVING and not (self.sessions.running or self._admission.opening)

        plain = await self._profiler.plain_times(is_idle=is_idle()) if request.times_plain_passes else None
        experts = await self._profiler.expert_cache(is_idle=is_idle()) if request.counts_expert_cache else None
        return profile_to_wire(await self._profiler.graph_counts(), plain, experts)

    async def LinkWorkers(self, request: stage_pb2.LinkWorkersRequest, context: Context) -> stage_pb2.LinkWorkersResponse:
        return await self.worker_links.answer(request, self._transport.caller(context, Right.SERVE), origin_of(context.peer()))

    async def trim_heap(self, *, every: float = 1.0) -> None:
        """Return free heap memory to the operating system whenever the last session has closed. Runs until cancelled."""
        while True:
            await asyncio.sleep(every)
            if self.sessions.needs_trim and not (self.sessions.running or self.sessions.closing):
                self.sessions.needs_trim = False
                await self._scheduler.run(trim_heap)

    async def close(self) -> None:
        """End every session and every channel."""
        with self._kv_allocator.waits.event():
            self._admission.phase = AdmissionPhase.CLOSED
        await self._promised.close()
        await self.sessions.close_all()
        await self.drafts.close()
        await self.worker_links.close()
        await self.uplink.close()
        await self.channels.close()

    def _is_owners(self, context: Context) -> bool:
        return origin_of(context.peer()).is_local(each.interface for each in self._transport.links.own)

    def _caller_of(self, owner: PeerId, request: stage_pb2.OpenSessionRequest) -> Caller | None:
        """Return whose prefixes a session uses, if any. Without authentication, only the tag separates callers."""
        has_name = owner != PLAINTEXT_PEER_ID or request.caller_tag
        keeps = request.keep and has_name and self._kv_allocator.kept.seconds > 0
        # Each fixed format has its own prefixes. Those chosen per hop share fp32's, so a new estimate costs no prefill.
        tag = bytes([request.activations]) + caller_tag_from_wire(request.caller_tag) if keeps else b""
        uses_disk = self._kv_allocator.disk is not None and len(request.disk_key) == DISK_KEY_BYTES
        label = caller_tag_from_wire(request.chat)
        chat = self._chats.of(owner, label, asyncio.get_running_loop().time()) if label else None
        return Caller(owner, tag, request.disk_key if uses_disk else b"", chat) if keeps else None

    def _kv_request(self, options: SessionOptions, request: stage_pb2.OpenSessionRequest) -> KvRequest:
        return KvRequest(
            options.owner,
            request.reserved_tokens,
            options.max_tokens,
            self._caller_of(options.owner, request),
            prefix_from_wire(request.beginning),
            request.beginning.is_expected,
        )

    def _require_positions(self, capacity: int) -> None:
        if not 0 < capacity <= self._source.shape.max_positions:
            raise Refused(
                f"the model serves 1 to {self._source.shape.max_positions} positions, not {capacity}", "ask for fewer"
            )

    async def _session(
        self, session_id: bytes, caller: PeerId, entitled: Callable[[SessionOptions], PeerId], holding: int = 0
    ) -> ServedSession:
        """Wait until the session is open and return it, if `caller` is the `entitled` peer.

        Any other caller is refused as if the session did not exist. `holding` is the size in bytes of the waiting message.
        """
        with suppress(TimeoutError):
            async with asyncio.timeout(OPENING_SECONDS) as deadline:
                while True:
                    session = self.sessions.running.get(session_id)
                    if session is not None and entitled(session.options) == caller:
                        return session
                    if (promised := self._promised.options_of(session_id)) and entitled(promised) == caller:
                        deadline.reschedule(None)
                        with self._early_streams.holding(caller, holding):
                            await self._promised.until_open(session_id)
                        deadline.reschedule(asyncio.get_running_loop().time())
                    else:
                        await self._early_streams.wait_opened(session_id, caller, holding)
        raise Refused("there is no such session here", "it may have been closed as idle. Open a new one")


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
        raise TimedOut(f"the stream has named no session for {MAX_IDLE_SECONDS} seconds", "open a new one") from None
