"""What holds for every request, before anything of it is understood: who is called, how much may be sent, what is counted."""

import asyncio
import ipaddress
import logging
import re
import uuid
from collections.abc import Coroutine, MutableMapping
from contextlib import suppress
from typing import Any, TypeVar
from urllib.parse import quote

from fastapi import HTTPException
from starlette.datastructures import Headers, MutableHeaders
from starlette.requests import ClientDisconnect
from starlette.responses import JSONResponse
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from dsd_client.gateway.errors import Failure, failure
from dsd_client.gateway.metrics import Metrics

log = logging.getLogger(__name__)

MAX_BODY_BYTES = 4 << 20
"""The most bytes of a request."""
DROPPED_BYTES, DROPPING_SECONDS = 64 << 20, 10.0
"""The most bytes, and the most seconds, of a refused request that are still read: many callers listen only when they have sent
all."""
TOO_LONG = f"the request is longer than {MAX_BODY_BYTES} bytes; send less"
SECURITY_HEADERS = {
    "X-Content-Type-Options": "nosniff",
    "Referrer-Policy": "no-referrer",
    "Cross-Origin-Resource-Policy": "same-origin",
}

Value = TypeVar("Value")


class Edge:
    """ASGI middleware. `only_loopback_names` refuses requests for other hosts: a web page elsewhere whose name was made to
    point to this machine (DNS rebinding) cannot use a gateway that asks for no key."""

    def __init__(self, app: ASGIApp, metrics: Metrics, only_loopback_names: bool) -> None:
        self._app = app
        self._metrics = metrics
        self._only_loopback_names = only_loopback_names

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if scope["type"] != "http":
            await self._app(scope, receive, send)
            return
        scope, headers = _as_meant(scope), Headers(scope=scope)
        body = _Body(receive, is_coming=headers.get("expect", "").lower() != "100-continue")
        sender = _Sender(scope, send, self._metrics, body)
        refusal = self._refusal(headers)
        if refusal is not None:
            await respond(refusal)(scope, body, sender)
        else:
            await self._app(scope, body, sender)

    def _refusal(self, headers: Headers) -> Failure | None:
        if self._only_loopback_names and not is_loopback(_host(headers.get("host", ""))):
            return failure(403, "this gateway has no key, so call it by 127.0.0.1 or localhost, or start it with --api-key")
        length = headers.get("content-length", "0")
        if not length.isdecimal() or int(length) > MAX_BODY_BYTES:
            return failure(413, TOO_LONG)
        return None


API = re.compile(r"/(chat/completions|completions|responses|models)(/|$)")
"""Paths that are also answered without /v1, which some base URLs lack."""


def _as_meant(scope: Scope) -> Scope:
    """A base URL that ends in a slash doubles it in every path; and who asks for the headers alone means those of GET."""
    path = re.sub("/+", "/", scope["path"])
    path = f"/v1{path}" if API.match(path) else path
    method = "GET" if scope["method"] == "HEAD" else scope["method"]
    return {**scope, "path": path.rstrip("/") or "/", "method": method}


class _Body:
    """What a caller sends, up to a limit. `is_coming`: whether it is sent unasked."""

    def __init__(self, receive: Receive, is_coming: bool) -> None:
        self._receive = receive
        self._is_coming = is_coming
        self._received = 0

    async def __call__(self) -> Message:
        message = await self._receive()
        self._is_coming = message.get("more_body", False)
        self._received += len(message.get("body", b""))
        if self._received > MAX_BODY_BYTES:
            raise HTTPException(413, TOO_LONG)
        return message

    async def drop_rest(self) -> None:
        """Many callers listen only when they have sent all, and a connection that is closed before is reset."""
        with suppress(TimeoutError):
            async with asyncio.timeout(DROPPING_SECONDS):
                while self._is_coming and self._received < DROPPED_BYTES:
                    message = await self._receive()
                    self._is_coming = message.get("more_body", False)
                    self._received += len(message.get("body", b""))


class _Sender:
    """Adds the headers of every response, and counts it once its status is known."""

    def __init__(self, scope: Scope, send: Send, metrics: Metrics, body: _Body) -> None:
        self._scope = scope
        self._send = send
        self._metrics = metrics
        self._body = body

    async def __call__(self, message: Message) -> None:
        if message["type"] == "http.response.start":
            await self._body.drop_rest()
            self._metrics.requests.labels(_path(self._scope), message["status"]).inc()
            headers = MutableHeaders(scope=message)
            headers.setdefault("X-Request-Id", uuid.uuid4().hex)
            for name, value in SECURITY_HEADERS.items():
                headers.setdefault(name, value)
        await self._send(message)


def _path(scope: MutableMapping[str, Any]) -> str:
    """The route's, not the caller's: a metric has few labels."""
    return getattr(scope.get("route"), "path", "other")


def is_loopback(host: str) -> bool:
    """Whether a name or an address can be of this machine alone."""
    try:
        return ipaddress.ip_address(host.strip("[]")).is_loopback
    except ValueError:
        return host.lower() == "localhost"


def _host(header: str) -> str:
    name, separator, port = header.rpartition(":")
    return name if separator and port.isdecimal() else header


class Refusal(JSONResponse):
    """Tells the caller what is wrong, and the log that somebody was refused; of what was asked neither says anything."""

    def __init__(self, failure: Failure) -> None:
        super().__init__(failure.body, failure.status, dict(failure.headers))
        self._failure = failure

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        caller = (scope.get("client") or ("an unknown address",))[0]
        level = logging.INFO if self.status_code < 500 else logging.WARNING
        log.log(level, "refused %s %s from %s: %s", scope["method"], quote(scope["path"]), caller, self._failure.reason)
        await super().__call__(scope, receive, send)


def respond(refusal: Failure) -> JSONResponse:
    return Refusal(refusal)


async def while_connected(receive: Receive, work: Coroutine[Any, Any, Value]) -> Value:
    """Work that is cancelled when the caller hangs up; then ClientDisconnect is raised. It is cancelled once, and has the
    time that it takes to close its sessions: anyio's scopes, which Starlette would use here, cancel that too."""
    working, leaving = asyncio.create_task(work), asyncio.create_task(_disconnect(receive))
    try:
        await asyncio.wait({working, leaving}, return_when=asyncio.FIRST_COMPLETED)
        if working.done():
            return working.result()
        raise ClientDisconnect
    finally:
        for task in (working, leaving):
            task.cancel()
        await asyncio.wait({working, leaving})


async def _disconnect(receive: Receive) -> None:
    while (await receive())["type"] != "http.disconnect":
        pass
