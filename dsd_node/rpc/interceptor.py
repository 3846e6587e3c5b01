"""The gRPC interceptor that applies admission control, error mapping and metrics to every RPC."""

import asyncio
import inspect
import logging
from collections import defaultdict
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from functools import partial
from typing import Any

import grpc
import grpc.aio
from google.protobuf.message import DecodeError

from dsd_core.errors import DsdError, ProtocolError, Refused
from dsd_core.membership.ids import PeerId
from dsd_core.network.access.control import Right
from dsd_core.network.banned_peers import BannedPeers
from dsd_core.network.relaying.origins import ConnectionOrigin, origin_of
from dsd_core.network.status import abort
from dsd_core.network.transport import Transport
from dsd_node.limits.quotas import Quotas
from dsd_node.metrics import Metrics

log = logging.getLogger(__name__)

_HANDLER_MAKERS = {
    (False, False): grpc.unary_unary_rpc_method_handler,
    (False, True): grpc.unary_stream_rpc_method_handler,
    (True, False): grpc.stream_unary_rpc_method_handler,
    (True, True): grpc.stream_stream_rpc_method_handler,
}
_RIGHTS = {
    "/dsd.v1.PeerService/ExchangeRevocations": Right.LEARN,
    "/dsd.v1.PeerService/DialBack": Right.MEET,
    "/dsd.v1.PeerService/Exchange": Right.SERVE,
    "/dsd.v1.PeerService/Probe": Right.SERVE,
    "/dsd.v1.RelayService/Register": Right.SERVE,
}
"""The right that a caller in a private swarm needs for each method, unless that is `Right.USE`."""


class Admission(grpc.aio.ServerInterceptor):
    """Admits an RPC only if its caller is authenticated, not banned, and within its quota of concurrent calls.

    A DsdError ends the call with the matching gRPC status. Any other exception is a bug, and is logged with its traceback.
    """

    def __init__(self, transport: Transport, quotas: Quotas, banned: BannedPeers, metrics: Metrics | None = None) -> None:
        self._transport = transport
        self._quotas = quotas
        self._banned = banned
        self._metrics = metrics or Metrics()
        self.on_session: Callable[[ConnectionOrigin], None] | None = None
        """The callback that gets the source of every session that has opened."""
        self._calls: defaultdict[PeerId, dict[asyncio.Task[Any], Callable[[], PeerId]]] = defaultdict(dict)
        """The running calls of each peer, with the check that admitted them."""

    async def intercept_service(
        self, continuation: Callable[[Any], Awaitable[Any]], handler_call_details: grpc.HandlerCallDetails
    ) -> Any:
        handler = await continuation(handler_call_details)
        return None if handler is None else self._guarded(handler, handler_call_details.method)

    async def watch_bans(self, *, every: float = 1.0) -> None:
        """Periodically cancel the running RPCs of newly banned or revoked peers, whose streams could last for hours."""
        checked_sequence = 0
        while True:
            await asyncio.sleep(every)
            sequence = self._transport.access.revocations.sequence
            for peer, calls in self._calls.items():
                is_banned = peer in self._banned
                for call, authenticate in calls.items():
                    if is_banned or (sequence != checked_sequence and _refusal_by(authenticate)):
                        call.cancel()
            checked_sequence = sequence

    def _guarded(self, handler: Any, method: str) -> Any:
        opens_session, right = method.endswith("/OpenSession"), _RIGHTS.get(method, Right.USE)
        inner = handler.unary_unary or handler.unary_stream or handler.stream_unary or handler.stream_stream
        parse, serialize = self._parser(handler.request_deserializer), self._serializer(handler.response_serializer)

        # A long poll counts as a stream, so that waiting clients cannot use up the quota that gossip needs.
        streams = handler.request_streaming or handler.response_streaming or method.endswith("/AwaitChange")

        # Unary requests are parsed here, because gRPC would parse them before authentication and log every failure.
        def parsed(request: Any) -> Any:
            return request if handler.request_streaming else parse(request)

        async def call(request: Any, context: Any) -> Any:
            async with self._metered(context), self._admitted(context, right, streams=streams):
                response = await inner(parsed(request), context)
                if opens_session:
                    self._metrics.on_request()
                    if self.on_session:
                        self.on_session(origin_of(context.peer()))
                return response

        async def generate(request: Any, context: Any) -> AsyncIterator[Any]:
            async with self._metered(context), self._admitted(context, right, streams=streams):
                async for response in inner(parsed(request), context):
                    yield response

        guarded = generate if inspect.isasyncgenfunction(inner) else call
        make = _HANDLER_MAKERS[handler.request_streaming, handler.response_streaming]
        return make(guarded, parse if handler.request_streaming else None, serialize)

    @asynccontextmanager
    async def _metered(self, context: Any) -> AsyncIterator[None]:
        try:
            yield
        except grpc.aio.AbortError:
            self._metrics.on_failed_call(context.code().name.lower())
            raise

    @asynccontextmanager
    async def _admitted(self, context: Any, right: Right, *, streams: bool) -> AsyncIterator[None]:
        authenticate = partial(self._transport.caller, context, right)
        try:
            peer = authenticate()
            self._require_not_banned(peer)
            claim = self._quotas.begin_call(peer, streams=streams)
        except DsdError as error:
            await abort(context, error)
        task = asyncio.current_task()
        assert task is not None, "gRPC runs each call in a task"
        self._calls[peer][task] = authenticate
        try:
            yield
        except DsdError as error:
            await abort(context, error)
        except asyncio.CancelledError:
            if peer in self._banned:
                await abort(context, _banned())
            if self._transport.access.revocations.sequence and (refusal := _refusal_by(authenticate)):
                await abort(context, refusal)
            raise
        except grpc.aio.AbortError:
            raise
        except Exception:
            log.exception("an RPC failed with an unexpected error")
            await abort(context, Refused("the node failed on this call", "its log says why"))
        finally:
            self._quotas.end_call(claim)
            self._calls[peer].pop(task, None)
            if not self._calls[peer]:
                del self._calls[peer]

    def _require_not_banned(self, peer: PeerId) -> None:
        if peer in self._banned:
            raise _banned()

    def _parser(self, deserializer: Callable[[bytes], Any] | None) -> Callable[[bytes], Any]:
        def parse(content: bytes) -> Any:
            self._metrics.on_received(len(content))
            try:
                return deserializer(content) if deserializer else content
            except DecodeError:
                raise ProtocolError("malformed protocol message", "run the same release of DSD on both ends") from None

        return parse

    def _serializer(self, serializer: Callable[[Any], bytes] | None) -> Callable[[Any], bytes]:
        def serialize(message: Any) -> bytes:
            content = serializer(message) if serializer else bytes(message)
            self._metrics.on_sent(len(content))
            return content

        return serialize


def _banned() -> Refused:
    return Refused("this node has banned you", "ask its operator, or use another node")


def _refusal_by(authenticate: Callable[[], PeerId]) -> DsdError | None:
    try:
        authenticate()
    except DsdError as refusal:
        return refusal
    return None
