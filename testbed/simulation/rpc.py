"""The part of `grpc.aio` that DSD uses, on the simulated network. Stubs, codecs, interceptors and handlers are the real ones.

`test_rpc.py` runs the same cases against this and against gRPC.
"""

import asyncio
import inspect
from collections import deque
from collections.abc import Callable
from contextlib import aclosing, suppress
from functools import partial, partialmethod
from types import SimpleNamespace
from typing import Any

import grpc.aio
from grpc import ChannelConnectivity, StatusCode

from dsd_core.address import Address
from dsd_core.network.identity import Identity
from dsd_core.network.tls.leaf import client_leaf
from testbed.simulation.loop import PROCESS
from testbed.simulation.network import Network, Socket

WINDOW_BYTES = 4 << 20
"""The unread bytes of a stream at which its writer waits."""
BACKOFF_FACTOR = 1.6


def _silence_seconds(options: dict[str, Any]) -> float:
    return (options.get("grpc.keepalive_time_ms", 7_200_000) + options.get("grpc.http2.ping_timeout_ms", 60_000)) / 1000


class _Stream:
    """The messages of a call in one direction."""

    def __init__(self) -> None:
        self.messages: deque[bytes] = deque()
        self._unread_bytes = 0
        self._has_ended = False
        self._changed = asyncio.Event()

    async def write(self, socket: Socket, message: bytes) -> None:
        self._unread_bytes += len(message)
        socket.send(partial(self.add, message), message)
        await asyncio.sleep(0)
        while self._unread_bytes > WINDOW_BYTES and not self._has_ended:
            await self._changed.wait()

    async def read(self) -> bytes | None:
        while not (self.messages or self._has_ended):
            await self._changed.wait()
        if not self.messages:
            return None
        self._unread_bytes -= len(self.messages[0])
        self._notify()
        return self.messages.popleft()

    def add(self, message: bytes) -> None:
        if not self._has_ended:
            self.messages.append(message)
            self._notify()

    def end(self) -> None:
        self._has_ended = True
        self._notify()

    def release_writer(self) -> None:
        self._unread_bytes = 0
        self._notify()

    def _notify(self) -> None:
        self._changed.set()
        self._changed.clear()


# -- the server --------------------------------------------------------------------------------------------------------


class Server:
    def __init__(self, network: Network, *, options=(), interceptors=(), handlers=()) -> None:
        self.process = PROCESS.get()
        self.identity: Identity | None = None
        self.calls: dict[asyncio.Task, None] = {}
        self.is_stopped = False
        self._network = network
        self._options = dict(options)
        self._interceptors = interceptors
        self._handlers = list(handlers)
        self._sockets: dict[Socket, None] = {}

    def add_generic_rpc_handlers(self, handlers) -> None:
        self._handlers += handlers

    def add_registered_method_handlers(self, service, handlers) -> None:
        """Ignore them, since generated code adds the same methods as generic handlers."""

    def listen(self, address: Address, identity: Identity | None) -> int:
        port = address.port or next(self._network.ports)
        if self._network.servers.setdefault((self.process.machine, port), self) is not self:
            raise RuntimeError(f"Failed to bind to address {address}")
        self.identity = identity
        return port

    async def start(self) -> None:
        await asyncio.sleep(0)

    async def stop(self, grace: float | None) -> None:
        self.is_stopped = True
        self._network.servers = {key: server for key, server in self._network.servers.items() if server is not self}
        if grace and self.calls:
            await asyncio.wait(self.calls, timeout=grace)
        for socket in list(self._sockets):
            socket.close()

    def accept(self, caller: Socket) -> None:
        socket = Socket(self._network, self.process, _silence_seconds(self._options))
        socket.peer, caller.peer = caller, socket
        self._sockets[socket] = socket.on_close[partial(self._sockets.pop, socket)] = None

    async def handler_of(self, details: Any, depth: int = 0) -> Any:
        if depth < len(self._interceptors):
            return await self._interceptors[depth].intercept_service(partial(self.handler_of, depth=depth + 1), details)
        return next(filter(None, (handler.service(details) for handler in self._handlers)), None)


class ServedCall:
    """The server's end of a call, which is also its handler's `context`."""

    def __init__(self, server: Server, socket: Socket, call: "Call") -> None:
        self._server, self._socket, self._call = server, socket, call
        self._code: StatusCode | None = None
        self._trailing = ()

    def start(self) -> None:
        self._task = self._server.process.spawn(self._run())
        self._server.calls[self._task] = self._socket.on_close[self.cancel] = None
        self._task.add_done_callback(self._on_done)

    def cancel(self) -> None:
        if self._code is None:
            self._code = StatusCode.CANCELLED
            self._task.cancel()

    def peer(self) -> str:
        return self._call.channel.source

    def auth_context(self) -> dict[str, list[bytes]]:
        return {"ssl_tls_version": [b"TLSv1.3"], "x509_pem_cert": [self._call.channel.certificate]}

    def invocation_metadata(self):
        return self._call.channel.metadata

    def set_trailing_metadata(self, metadata) -> None:
        self._trailing = metadata

    def code(self) -> StatusCode | None:
        return self._code

    def set_code(self, code: StatusCode) -> None:
        """End the call. Only the generated method of a servicer that lacks it does this."""
        self._send_status(code, "Method not implemented!")
        raise grpc.aio.AbortError

    async def abort(self, code: StatusCode, details: str = "", trailing_metadata=()) -> None:
        self._trailing = trailing_metadata or self._trailing
        self._send_status(code, details)
        raise grpc.aio.AbortError

    async def write(self, response: Any) -> None:
        await self._call.responses.write(self._socket, (self._handler.response_serializer or bytes)(response))

    def __aiter__(self) -> "ServedCall":
        return self

    async def __anext__(self) -> Any:
        if (message := await self._call.requests.read()) is None:
            raise StopAsyncIteration
        return (self._handler.request_deserializer or bytes)(message)

    async def _run(self) -> None:
        if self._server.is_stopped:
            return self._send_status(StatusCode.UNAVAILABLE, "Server shutdown")
        handler = self._handler = await self._server.handler_of(SimpleNamespace(method=self._call.method))
        if handler is None:
            return self._send_status(StatusCode.UNIMPLEMENTED, "Method not found!")
        method = handler.unary_unary or handler.unary_stream or handler.stream_unary or handler.stream_stream
        request = self if handler.request_streaming else await anext(self, None)
        with suppress(grpc.aio.AbortError):
            if inspect.isasyncgenfunction(method):
                async with aclosing(method(request, self)) as responses:
                    async for response in responses:
                        await self.write(response)
                self._send_status(StatusCode.OK)
            else:
                response = await method(request, self)
                last = None if handler.response_streaming else (handler.response_serializer or bytes)(response)
                self._send_status(StatusCode.OK, response=last)

    def _on_done(self, task: asyncio.Task) -> None:
        del self._server.calls[task], self._socket.on_close[self.cancel]
        self._send_status(StatusCode.CANCELLED if task.cancelled() else StatusCode.UNKNOWN)

    def _send_status(self, code: StatusCode, details: str = "", response: bytes | None = None) -> None:
        if self._code is None:
            self._code = code
            self._socket.send(partial(self._call.finish, code, details, self._trailing, response), response or b"")


# -- the client --------------------------------------------------------------------------------------------------------


class Channel:
    """Connects on first use. After a failure it fails calls at once, and reconnects with a backoff."""

    def __init__(self, network: Network, address: Address, options, identity=None, peer=None, metadata=()) -> None:
        self._network, self._address, self._options, self._peer = network, address, dict(options), peer
        self._process = PROCESS.get()
        self.source = f"ipv4:{address.host if address.is_loopback else self._process.machine.host}:{next(network.ports)}"
        self.certificate = client_leaf(identity).certificate if identity else b""
        self.metadata = metadata
        self.calls: dict[Call, None] = {}
        self._state = ChannelConnectivity.IDLE
        self._changed = asyncio.Event()
        self._connecting: asyncio.Task | None = None
        self._socket: Socket | None = None
        self._failure = ""

    def _method(self, method: str, request_serializer=None, response_deserializer=None, **_) -> Callable[..., "Call"]:
        return partial(self._call, method, request_serializer or bytes, response_deserializer or bytes)

    unary_unary = unary_stream = stream_unary = stream_stream = _method

    def get_state(self, try_to_connect: bool = False) -> ChannelConnectivity:
        if try_to_connect and self._state is ChannelConnectivity.IDLE:
            self._connecting = self._process.spawn(self._connect())
            self._enter(ChannelConnectivity.CONNECTING)
        return self._state

    async def wait_for_state_change(self, last: ChannelConnectivity) -> None:
        self._require_open()
        while self._state is last:
            await self._changed.wait()

    async def close(self, grace: float | None = None) -> None:
        for call in list(self.calls):
            call.cancel()
        if self._connecting:
            self._connecting.cancel()
        if self._socket:
            self._socket.close()
        self._enter(ChannelConnectivity.SHUTDOWN)

    async def __aenter__(self) -> "Channel":
        return self

    async def __aexit__(self, *_) -> None:
        await self.close()

    def _require_open(self) -> None:
        if self._state is ChannelConnectivity.SHUTDOWN:
            raise grpc.aio.UsageError("Channel is closed.")

    def _call(self, method: str, serialize, parse, request=None, *, timeout: float | None = None) -> "Call":
        self._require_open()
        call = Call(self, method, serialize, parse, request, timeout)
        self.calls[call] = None
        self.get_state(try_to_connect=True)
        self._dispatch(call)
        return call

    def _dispatch(self, call: "Call") -> None:
        if self._state is ChannelConnectivity.READY:
            call.start(self._server, self._socket)
        elif self._state is ChannelConnectivity.IDLE:
            call.finish(StatusCode.UNAVAILABLE, "Socket closed")
        elif self._state is ChannelConnectivity.TRANSIENT_FAILURE:
            asyncio.get_running_loop().call_soon(call.finish, StatusCode.UNAVAILABLE, self._failure)

    def _enter(self, state: ChannelConnectivity) -> None:
        self._state = state
        self._changed.set()
        self._changed.clear()
        for call in list(self.calls):
            self._dispatch(call)

    async def _connect(self) -> None:
        backoff_ms = self._options["grpc.initial_reconnect_backoff_ms"]
        while True:
            retry_at = asyncio.get_running_loop().time() + backoff_ms / 1000
            try:
                async with asyncio.timeout(self._options["grpc.min_reconnect_backoff_ms"] / 1000):
                    self._server = await self._network.dial(self._process, self._address)
                if self._peer == (self._server.identity and self._server.identity.peer_id):
                    break
                self._failure = "Tls handshake failed"
            except OSError:
                self._failure = "failed to connect to all addresses"
            self._enter(ChannelConnectivity.TRANSIENT_FAILURE)
            await asyncio.sleep(retry_at - asyncio.get_running_loop().time())
            backoff_ms = min(BACKOFF_FACTOR * backoff_ms, self._options["grpc.max_reconnect_backoff_ms"])
        self._socket = Socket(self._network, self._process, _silence_seconds(self._options))
        self._socket.on_close[partial(self._enter, ChannelConnectivity.IDLE)] = None
        self._server.accept(self._socket)
        self._enter(ChannelConnectivity.READY)


class Call:
    """The client's end of a call of any of the four kinds. Cancelling a task that reads or writes it cancels the call."""

    def __init__(self, channel: Channel, method: str, serialize, parse, request: Any, timeout: float | None) -> None:
        self.channel, self.method = channel, method
        self.requests, self.responses = _Stream(), _Stream()
        self._serialize, self._parse = serialize, parse
        self._socket: Socket | None = None
        self._status: dict[str, Any] = {}
        self._has_started, self._has_ended = asyncio.Event(), asyncio.Event()
        self._is_cancelled_here = False
        self._deadline = None
        if timeout is not None:
            self._deadline = asyncio.get_running_loop().call_later(timeout, self._give_up, StatusCode.DEADLINE_EXCEEDED)
        if request is not None:
            self.requests.add(serialize(request))
            self.requests.end()

    def start(self, server: Server, socket: Socket) -> None:
        self._socket, self._served = socket, ServedCall(server, socket.peer, self)
        socket.send(self._served.start, b"".join([self.method.encode(), *self.requests.messages]))
        self._has_started.set()

    def finish(self, code: StatusCode, details: str, trailing=(), response: bytes | None = None) -> None:
        if self.done():
            return
        self._status = {"code": code, "details": details, "trailing_metadata": grpc.aio.Metadata(*trailing)}
        self._response = response
        if self._deadline:
            self._deadline.cancel()
        del self.channel.calls[self]
        self.requests.release_writer()
        self.responses.end()
        self._has_started.set()
        self._has_ended.set()

    def cancel(self) -> bool:
        if self.done():
            return False
        self._is_cancelled_here = True
        self._give_up(StatusCode.CANCELLED)
        return True

    def done(self) -> bool:
        return bool(self._status)

    def cancelled(self) -> bool:
        return self._status.get("code") is StatusCode.CANCELLED

    async def _status_field(self, name: str) -> Any:
        await self._has_ended.wait()
        return self._status[name]

    code = partialmethod(_status_field, "code")
    trailing_metadata = partialmethod(_status_field, "trailing_metadata")

    async def write(self, request: Any) -> None:
        if self.done():
            raise asyncio.InvalidStateError("RPC already finished.")
        await self._has_started.wait()
        self._raise_for_status()
        await self._or_cancel(self.requests.write(self._socket, self._serialize(request)))

    async def done_writing(self) -> None:
        await self._has_started.wait()
        if not self.done():
            self._socket.send(self.requests.end)

    async def read(self) -> Any:
        message = await self._or_cancel(self.responses.read())
        if message is None or self._is_cancelled_here:
            self._raise_for_status()
            return grpc.aio.EOF
        return self._parse(message)

    def __aiter__(self) -> "Call":
        return self

    async def __anext__(self) -> Any:
        if (response := await self.read()) is grpc.aio.EOF:
            raise StopAsyncIteration
        return response

    def __await__(self):
        yield from self._or_cancel(self._has_ended.wait()).__await__()
        self._raise_for_status()
        return self._parse(self._response)

    async def _or_cancel(self, work) -> Any:
        try:
            return await work
        except asyncio.CancelledError:
            self.cancel()
            raise

    def _give_up(self, code: StatusCode) -> None:
        if self._socket:
            self._socket.send(self._served.cancel)
        self.finish(code, code.name)

    def _raise_for_status(self) -> None:
        if self._is_cancelled_here:
            raise asyncio.CancelledError
        if self.done() and self._status["code"] is not StatusCode.OK:
            raise grpc.aio.AioRpcError(initial_metadata=grpc.aio.Metadata(), **self._status)
