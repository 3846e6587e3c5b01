"""The gRPC service of a drafter node, which runs a small draft model for clients that have none."""

import asyncio
import logging
import secrets
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from typing import Any, TypeAlias

from dsd_core.errors import DsdError, ProtocolError, Refused, TimedOut
from dsd_core.membership.ids import PeerId
from dsd_core.network.transport import Transport
from dsd_core.release import PROTOCOL_VERSION
from dsd_core.speculation.drafting.belief import Sharpness
from dsd_core.speculation.drafting.contexts import BranchDrafter
from dsd_core.speculation.drafting.guessers import MultiStep, WithNgrams
from dsd_core.speculation.sampling.target import ChoiceRule
from dsd_core.wire.codec import SESSION_ID_BYTES, rule_from_wire
from dsd_core.wire.drafts import TrunkReceiver, proposals_to_wire
from dsd_core.wire.v1 import drafter_pb2, drafter_pb2_grpc
from dsd_core.wire.versions import require_current_caller
from dsd_engine.model.drafter import ModelDrafter
from dsd_engine.model.drafter_memory import DrafterMemory
from dsd_engine.model.interface import Model
from dsd_engine.model.tokenizer import vocabulary_hash
from dsd_node.limits.quotas import Quotas
from dsd_node.metrics import Metrics
from dsd_node.rpc.open_request import MAX_IDLE_SECONDS
from dsd_node.stage.known_chats import KnownChats
from dsd_node.stage.scheduler import Scheduler

log = logging.getLogger(__name__)

MAX_BRANCHES = 1024
"""The maximum number of tokens beyond the context length that a session may reserve for branches of the draft tree."""
MAX_CALLER_TAG_BYTES = 32
EXPIRY_CHECKS = 30
"""How often prefixes are checked for their age within their lifetime."""


Context: TypeAlias = Any
"""The gRPC servicer context, whose type parameters differ between methods."""


class DraftService(drafter_pb2_grpc.DraftServiceServicer):
    """Serves draft requests. A session lasts as long as its stream, and the scheduler runs one request at a time."""

    def __init__(
        self,
        source: Model,
        scheduler: Scheduler,
        transport: Transport,
        quotas: Quotas,
        metrics: Metrics | None = None,
        *,
        keep_seconds: float = 0.0,
        chats: KnownChats | None = None,
    ) -> None:
        self._source = source
        self._scheduler = scheduler
        self._transport = transport
        self._quotas = quotas
        self._metrics = metrics or Metrics()
        self._sharpness = Sharpness()
        self._memory = DrafterMemory(scheduler.span, quotas.total_bytes)
        self._keep_seconds = keep_seconds
        self._chats = chats or KnownChats()
        """Every caller tag counts as a chat's label here."""
        tokenizer = source.tokenizer()
        self._vocabulary = bytes.fromhex(vocabulary_hash(tokenizer))
        self._unpadded_size = max(tokenizer.get_vocab().values()) + 1
        """The vocabulary size without padding ids. Those are never drafted, because the target model may have fewer."""

    async def expire_prefixes(self) -> None:
        """Drop cached prefixes as they reach the node's time limit, or as their chats are deleted, until cancelled."""
        pause, has_deleted = self._keep_seconds / EXPIRY_CHECKS, self._chats.has_deleted
        while self._keep_seconds:
            with suppress(TimeoutError):
                await asyncio.wait_for(has_deleted.wait(), pause)
            has_deleted.clear()
            with suppress(DsdError):  # The health service reports a broken backend.
                await self._scheduler.run(lambda: self._memory.forget(self._chats.was_deleted))
                await self._scheduler.run(lambda: self._memory.expire(self._keep_seconds - pause))

    async def DescribeDrafter(
        self, request: drafter_pb2.DescribeDrafterRequest, context: Context
    ) -> drafter_pb2.DescribeDrafterResponse:
        require_current_caller(request.protocol_version)
        return drafter_pb2.DescribeDrafterResponse(
            protocol_version=PROTOCOL_VERSION,
            model=self._source.name,
            vocabulary_hash=self._vocabulary,
            vocab_size=self._source.shape.vocab_size,
            max_positions=self._source.shape.max_positions,
        )

    async def StreamDrafts(
        self, request_iterator: AsyncIterator[drafter_pb2.StreamDraftsRequest], context: Context
    ) -> AsyncIterator[drafter_pb2.StreamDraftsResponse]:
        owner = self._transport.caller(context)
        first = await _next(request_iterator, MAX_IDLE_SECONDS)
        if first is None or not first.HasField("open"):
            raise ProtocolError("the first message of a draft stream must open its session")
        idle_seconds = min(first.open.idle_seconds or MAX_IDLE_SECONDS, MAX_IDLE_SECONDS)
        async with self._session(owner, first.open) as drafter:
            yield drafter_pb2.StreamDraftsResponse()
            has_drafted = False  # A client opens a session for every request, but asks for drafts only if they pay.
            trunk = TrunkReceiver(first.open.capacity, self._scheduler.span.vocab_size)
            while request := await _next(request_iterator, idle_seconds):
                if request.is_follow_up or not has_drafted:
                    self._metrics.on_request()
                has_drafted = True
                yield await self._draft(drafter, trunk, request.contexts)
                self._quotas.mark_known(owner)

    async def _draft(
        self, drafter: BranchDrafter, trunk: TrunkReceiver, message: drafter_pb2.DraftContexts
    ) -> drafter_pb2.StreamDraftsResponse:
        contexts = trunk.from_wire(message)
        steps, candidates, least = message.steps, message.candidates, message.least
        asked_at = time.perf_counter()
        proposals = await self._scheduler.run(
            lambda: drafter.propose(contexts, steps=steps, candidates=candidates, least=least)
        )
        self._metrics.on_drafted(time.perf_counter() - asked_at, len(message.trunk) + steps * len(proposals))
        return proposals_to_wire(proposals)

    @asynccontextmanager
    async def _session(self, owner: PeerId, request: drafter_pb2.OpenDrafts) -> AsyncIterator[BranchDrafter]:
        """Open a drafting session and yield its drafter. The quota is checked first, so a refused peer costs no compute."""
        rule = rule_from_wire(request.sampling)
        capacity, limit = request.capacity, self._source.shape.max_positions + MAX_BRANCHES
        if not 0 < capacity <= limit:
            raise Refused(f"the drafter supports 1 to {limit} tokens, not {capacity}", "ask for fewer")
        if len(request.caller_tag) > MAX_CALLER_TAG_BYTES:
            raise ProtocolError(f"a caller tag has at most {MAX_CALLER_TAG_BYTES} bytes, not {len(request.caller_tag)}")
        chat = self._chats.of(owner, request.caller_tag, asyncio.get_running_loop().time())
        caller = chat.id if request.caller_tag and self._keep_seconds else None
        session_id = secrets.token_bytes(SESSION_ID_BYTES)
        self._quotas.open_session(session_id, owner, self._scheduler.span.kv_bytes(capacity))
        try:
            drafter = await self._scheduler.run(lambda: self._drafter(rule, capacity, caller))
            log.info("drafting session %s opened: %d tokens", session_id.hex()[-8:], capacity)
            try:
                yield drafter
            finally:
                await self._scheduler.release(drafter)
                if chat.is_deleted:  # The session has just left a prefix.
                    self._chats.has_deleted.set()
        finally:
            self._quotas.close_session(session_id)
            log.info("drafting session %s closed", session_id.hex()[-8:])

    def _drafter(self, rule: ChoiceRule, capacity: int, caller: str | None) -> BranchDrafter:
        model = ModelDrafter(
            self._scheduler.span,
            rule,
            capacity,
            positions=self._source.shape.max_positions,
            sharpness=self._sharpness,
            vocab_size=self._unpadded_size,
            memory=self._memory,
            caller=caller,
        )
        return MultiStep(WithNgrams(model))


async def _next(
    requests: AsyncIterator[drafter_pb2.StreamDraftsRequest], seconds: float
) -> drafter_pb2.StreamDraftsRequest | None:
    """Return the next message of a stream, or None at its end. Raises TimedOut after `seconds`."""
    try:
        async with asyncio.timeout(seconds):
            return await anext(requests, None)
    except TimeoutError:
        raise TimedOut(f"the session was closed after {seconds:.0f} idle seconds", "open a new one") from None
