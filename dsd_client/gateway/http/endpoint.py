"""Shared handling for the generation routes of all APIs: the caller's identity, and the JSON or streamed response."""

import asyncio
from collections.abc import AsyncGenerator, Callable, Coroutine, Hashable
from contextlib import aclosing, suppress
from dataclasses import dataclass, replace
from itertools import count
from typing import Any

from fastapi import Request, Response
from fastapi.responses import JSONResponse
from starlette.requests import ClientDisconnect
from starlette.types import Receive, Scope, Send

from dsd_client.gateway.auth.accounts import lasting_id
from dsd_client.gateway.engine import generation
from dsd_client.gateway.engine.generation import GenerationRequest
from dsd_client.gateway.gateway import Gateway, stream_failure
from dsd_client.gateway.http.edge import while_connected
from dsd_client.gateway.http.sse import KEEP_ALIVE, encode_event, encode_stall
from dsd_client.gateway.protocol.errors import Failure
from dsd_client.gateway.protocol.events import ResponseWriter
from dsd_core.errors import DsdError, Fault
from dsd_core.system.tasks import cancel_all

SSE = "text/event-stream"
EVENT = {"type": "object", "properties": {"data": {"type": "string"}}, "required": ["data"]}
STREAM: dict[int | str, dict[str, Any]] = {200: {"content": {SSE: {"itemSchema": EVENT}}}}
"""The OpenAPI description of a response that may be streamed."""
MAX_ATTEMPTS = 3
"""The most models that one request tries. A switch whose load fails is followed by a second one, back."""

Translate = Callable[[], Coroutine[Any, Any, tuple[GenerationRequest, ResponseWriter]]]


def error_responses(model: type) -> dict[int | str, dict[str, Any]]:
    """Return the OpenAPI description of an API's errors, whose body is a `model`."""
    return {
        "4XX": {"model": model, "description": "The request is invalid, unauthorised or over capacity."},
        "5XX": {"model": model, "description": "The swarm cannot serve the request."},
    }


def caller_of(request: Request) -> str:
    """Return the caller id of the request's API key or, without keys, of its account on this machine."""
    return getattr(request.state, "caller", "")


def sender_of(request: Request) -> Hashable:
    """Return the request's API key or, without keys, what tells a script from the chat page."""
    host = request.client and request.client.host
    return getattr(request.state, "sender", None) or (lasting_id(caller_of(request)), host, request.headers.get("user-agent"))


@dataclass(frozen=True, slots=True)
class StreamForm:
    """An API's stream format for the time before its `ResponseWriter` exists, which needs the request's model."""

    fail: Callable[[Failure], bytes] = lambda failure: encode_event(failure.body)
    keep_alive: Callable[[], bytes] = lambda: KEEP_ALIVE
    resume: Callable[[Any, Any], None] = lambda writer, earlier: None
    """Makes a writer go on with the stream that an earlier one has opened."""
    media_type: str = SSE


OPENAI_STREAM = StreamForm()


async def generate(
    gateway: Gateway, request: Request, translate: Translate, *, is_stream: bool | None, form: StreamForm = OPENAI_STREAM
) -> Response:
    """Prepare a request with `translate`, and return a JSON response or an event stream.

    A request that fails because the swarm has switched models before it was accepted starts again.
    """
    sender = sender_of(request)
    if not is_stream:
        return JSONResponse(await while_connected(request.receive, _whole(gateway, _admitted(gateway, sender, translate))))
    events = stream_events(gateway, sender, translate, form)
    try:  # The first event is awaited here, so that an early error gets its own HTTP status.
        first = await while_connected(request.receive, anext(events))
    except BaseException:
        await events.aclose()
        raise
    return EventStream(first, events, form.media_type)


def stream_events(
    gateway: Gateway, sender: Hashable, translate: Translate, form: StreamForm = OPENAI_STREAM
) -> AsyncGenerator[bytes, None]:
    """Return the events of a streamed request, for which no connection need be open. An error before the first is raised."""
    return _stream(gateway, _admitted(gateway, sender, translate), form)


def _admitted(gateway: Gateway, sender: Hashable, translate: Translate) -> Translate:
    """Return `translate` for a request of `sender`. Raises OutOfCapacity if the gateway's queue is full."""
    gateway.admission.require_room(1, sender)  # Refused clients retry, and tokenizing for them would slow the others.

    async def translate_for_sender() -> tuple[GenerationRequest, ResponseWriter]:
        prepared, writer = await translate()
        return replace(prepared, sender=sender), writer

    return translate_for_sender


async def _whole(gateway: Gateway, translate: Translate) -> Any:
    for attempt in count(1):
        prepared, writer = await translate()
        try:
            return await gateway.whole(prepared, writer, asyncio.get_running_loop().time())
        except DsdError as error:
            if not await _deserves_retry(gateway, prepared, error, attempt):
                raise


async def _stream(gateway: Gateway, translate: Translate, form: StreamForm) -> AsyncGenerator[bytes, None]:
    """Yield a request's events, and keep-alives while it waits for its model. An error after the first is the last event."""
    now = asyncio.get_running_loop().time
    written_at, is_open = now(), False
    told: str | None = None
    opener: ResponseWriter | None = None
    """The last writer that has written to the stream."""
    try:
        for attempt in count(1):
            preparing = asyncio.create_task(translate())
            try:
                while not (await asyncio.wait([preparing], timeout=written_at + generation.KEEP_ALIVE_SECONDS - now()))[0]:
                    if (absence := gateway.router.absence) != told and form.media_type == SSE:
                        yield encode_stall(told := absence)
                    yield form.keep_alive()
                    written_at, is_open = now(), True
            finally:
                await cancel_all([preparing])
            prepared, writer = preparing.result()
            if told:
                yield encode_stall(told := None)
            if opener:
                form.resume(writer, opener)
            try:
                async with aclosing(gateway.stream(prepared, writer, now(), silent_since=written_at)) as events:
                    async for event in events:
                        yield event
                        written_at, is_open, opener = now(), True, writer
                return
            except DsdError as error:
                if not await _deserves_retry(gateway, prepared, error, attempt):
                    raise
    except Exception as error:
        if not is_open:
            raise
        yield (opener or form).fail(stream_failure(error))


async def _deserves_retry(gateway: Gateway, prepared: GenerationRequest, error: DsdError, attempt: int) -> bool:
    return attempt < MAX_ATTEMPTS and error.fault is Fault.PEER and await gateway.router.was_replaced(prepared.model)


class EventStream(Response):
    """A streamed response. Its completions are cancelled as soon as it ends for any reason."""

    def __init__(self, first: bytes, events: AsyncGenerator[bytes, None], media_type: str = SSE) -> None:
        super().__init__(headers={"Cache-Control": "no-store", "X-Accel-Buffering": "no"}, media_type=media_type)
        del self.headers["Content-Length"]
        self._first = first
        self._events = events

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        with suppress(ClientDisconnect):
            await while_connected(receive, self._send(send))

    async def _send(self, send: Send) -> None:
        async with aclosing(self._events):
            await send({"type": "http.response.start", "status": self.status_code, "headers": self.raw_headers})
            await send({"type": "http.response.body", "body": self._first, "more_body": True})
            async for event in self._events:
                await send({"type": "http.response.body", "body": event, "more_body": True})
            await send({"type": "http.response.body", "body": b"", "more_body": False})
