"""Middleware applied to every request before parsing: host check, body size limit, response headers and metrics."""

import asyncio
import logging
import re
import uuid
from collections.abc import Coroutine
from contextlib import suppress
from typing import Any, TypeVar
from urllib.parse import quote

from fastapi import HTTPException
from starlette.datastructures import Headers, MutableHeaders
from starlette.requests import ClientDisconnect
from starlette.responses import JSONResponse
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from dsd_client.gateway.auth.keys import WRONG_KEY, Keys
from dsd_client.gateway.auth.origins import Origins, has_local_host
from dsd_client.gateway.engine.metrics import Metrics
from dsd_client.gateway.http.embedding_memory import EMBEDDING_PATHS, MAX_HELD_BYTES
from dsd_client.gateway.http.media import MediaExtractor
from dsd_client.gateway.protocol.anthropic_errors import error_body, is_anthropic_request
from dsd_client.gateway.protocol.errors import Failure, NotReady, failure
from dsd_client.gateway.protocol.ollama_errors import is_ollama_request, ollama_error

log = logging.getLogger(__name__)

MAX_BODY_BYTES = 4 << 20
"""Maximum size of a request body in bytes, without the media of a chat."""
MAX_CHAT_BODY_BYTES = 1 << 30
"""Maximum size of a chat request with its media in bytes: 150 phone photos, of which only the newest are kept in memory."""
MAX_HELD_MEDIA_BYTES = 1 << 30
"""Maximum size of the media of all running requests together: twice that of a prompt's 16 largest images."""
RETRY_SECONDS = 10
"""The retry delay for a request that exceeds MAX_HELD_MEDIA_BYTES."""
MEDIA = "dsd.media"
"""The key of a large chat request's MediaExtractor in its ASGI scope."""
CHAT_PATH = re.compile(r"/(v1/(chat/completions|responses|messages|dsd/documents)|api/(chat|generate)|tokenize)(/|$)")
UPLOAD_PATHS = ("/v1/dsd/chats/messages", "/v1/dsd/chats/import")
MAX_UPLOAD_BYTES = 256 << 20
"""Maximum size of the web page's message, or imported conversation, with its attachments in base64."""
MAX_DRAIN_BYTES, MAX_DRAIN_SECONDS = 2 * MAX_CHAT_BODY_BYTES, 10.0
"""Limits on draining a rejected request's body, in bytes and seconds.

Many clients read the response only after they have sent the whole body.
"""
TOO_LONG = f"the request is longer than {MAX_BODY_BYTES} bytes, or {MAX_CHAT_BODY_BYTES} with the media of a chat; send less"
UPLOAD_TOO_LONG = f"it has more than {MAX_UPLOAD_BYTES * 3 // 4 >> 20} MiB with its attachments"
SECURITY_HEADERS = {
    "X-Content-Type-Options": "nosniff",
    "Referrer-Policy": "no-referrer",
    "Cross-Origin-Resource-Policy": "same-origin",
}

Value = TypeVar("Value")


class Edge:
    """ASGI middleware that normalises paths, limits body sizes and counts responses.

    Without `keys` it rejects a public Host, which prevents DNS rebinding, and on Ollama's routes any Origin but `origins`.
    With `keys`, a chat beyond MAX_BODY_BYTES is read only if the request has one of them.
    """

    def __init__(self, app: ASGIApp, metrics: Metrics, keys: Keys, origins: Origins) -> None:
        self._app = app
        self._metrics = metrics
        self._keys = keys
        self._origins = origins
        self._extractors = set[MediaExtractor]()

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if scope["type"] != "http":
            await self._app(scope, receive, send)
            return
        scope, headers = _normalised(scope), Headers(scope=scope)
        # Ollama reads any body as JSON, and its `curl -d` examples rely on that. A page could send those without a preflight.
        if is_ollama_request(scope) and not self._is_foreign(headers):
            MutableHeaders(scope=scope)["content-type"] = "application/json"
        is_chat = CHAT_PATH.match(scope["path"])
        max_bytes = MAX_CHAT_BODY_BYTES if is_chat else _max_bytes(scope["path"])
        body = _Body(receive, max_bytes, is_coming=headers.get("expect", "").lower() != "100-continue")
        sender = _Sender(scope, send, self._metrics, body)
        if (refusal := self._caller_refusal(scope, headers) or self._refusal(headers, max_bytes)) is not None:
            await Refusal(refusal)(scope, body, sender)
        elif is_chat and ("transfer-encoding" in headers or _length(headers) > MAX_BODY_BYTES):
            await self._with_media(scope, body, sender)
        else:
            await self._app(scope, body, sender)

    async def _with_media(self, scope: Scope, body: "_Body", send: Send) -> None:
        """Run a request whose body may be large. The application reads only its text, and then asks for the media."""
        media = scope[MEDIA] = MediaExtractor()
        has_key = not self._keys or self._keys.caller_in(Headers(scope=scope)) is not None
        is_read = False

        async def receive() -> Message:
            nonlocal is_read
            while (message := await body())["type"] == "http.request" and not is_read:
                is_read = not message.get("more_body", False)
                media.feed(message.get("body", b""), is_last=is_read)
                if media.text_bytes > MAX_BODY_BYTES:
                    raise HTTPException(413, TOO_LONG)
                if media.media_bytes and not has_key:
                    raise HTTPException(401, WRONG_KEY, {"WWW-Authenticate": "Bearer"})
                if sum(each.media_bytes for each in self._extractors) > MAX_HELD_MEDIA_BYTES:
                    self._extractors.discard(media)  # at once, or the other uploads would be refused too
                    full = "the gateway holds too many images and files of other requests; try again later"
                    raise HTTPException(429, full, {"Retry-After": str(RETRY_SECONDS)})
                if is_read:
                    return {**message, "body": bytes(media.text)}
            return message

        self._extractors.add(media)
        try:
            await self._app(scope, receive, send)
        finally:
            self._extractors.discard(media)
            del scope[MEDIA]  # The server keeps the scope until the connection's next request.

    def _is_foreign(self, headers: Headers) -> bool:
        return "origin" in headers and headers["origin"] not in self._origins

    def _caller_refusal(self, scope: Scope, headers: Headers) -> Failure | None:
        if self._keys:
            return None
        if not has_local_host(headers):
            return failure(403, "this gateway has no key, so call it by 127.0.0.1 or localhost, or start it with --api-key")
        if is_ollama_request(scope) and self._is_foreign(headers):  # CORS alone does not bind a browser extension.
            return failure(403, "this gateway does not answer that page or extension; allow its origin with --cors-origin")
        return None

    def _refusal(self, headers: Headers, max_bytes: int) -> Failure | None:
        if not headers.get("content-length", "0").isdecimal() or _length(headers) > max_bytes:
            return failure(413, UPLOAD_TOO_LONG if max_bytes == MAX_UPLOAD_BYTES else TOO_LONG)
        return None


def _max_bytes(path: str) -> int:
    """Return the limit on the body of a route that takes no chat."""
    if path in UPLOAD_PATHS:
        return MAX_UPLOAD_BYTES
    return MAX_HELD_BYTES if path in EMBEDDING_PATHS else MAX_BODY_BYTES


def _length(headers: Headers) -> int:
    return int(headers.get("content-length", "0"))


API = re.compile(r"/(chat/completions|completions|responses|messages|models|embeddings|rerank)(/|$)")
"""API paths that are also served without the /v1 prefix, which some base URLs lack."""
NEEDLESS_PREFIX = re.compile(r"^/v1(?=/(v1|api|completion|infill|tokenize|detokenize|tokenizer_info|ready)(/|$))")
"""The /v1 of a base URL before a path that has its own, as Anthropic's clients write it, or that has none."""


def _normalised(scope: Scope) -> Scope:
    """Return the scope with duplicate and trailing slashes removed, /v1 added or removed, and HEAD mapped to GET."""
    path = NEEDLESS_PREFIX.sub("", re.sub("/+", "/", scope["path"]))
    path = f"/v1{path}" if API.match(path) else path
    method = "GET" if scope["method"] == "HEAD" else scope["method"]
    return {**scope, "path": path.rstrip("/") or "/", "method": method}


class _Body:
    """An ASGI `receive` wrapper that limits the body size. `is_coming` is false if the client waits for 100 Continue."""

    def __init__(self, receive: Receive, max_bytes: int, is_coming: bool) -> None:
        self._receive = receive
        self._max_bytes = max_bytes
        self._is_coming = is_coming
        self._received = 0

    async def __call__(self) -> Message:
        message = await self._receive()
        self._is_coming = message.get("more_body", False)
        self._received += len(message.get("body", b""))
        if self._received > self._max_bytes:
            raise HTTPException(413, TOO_LONG)
        return message

    async def drop_rest(self) -> None:
        """Discard the unread body. Closing earlier would reset the connection before many clients read the response."""
        with suppress(TimeoutError):
            async with asyncio.timeout(MAX_DRAIN_SECONDS):
                while self._is_coming and self._received < MAX_DRAIN_BYTES:
                    message = await self._receive()
                    self._is_coming = message.get("more_body", False)
                    self._received += len(message.get("body", b""))


class _Sender:
    """An ASGI `send` wrapper that adds the common headers and counts each response by status."""

    def __init__(self, scope: Scope, send: Send, metrics: Metrics, body: _Body) -> None:
        self._scope = scope
        self._send = send
        self._metrics = metrics
        self._body = body

    async def __call__(self, message: Message) -> None:
        if message["type"] == "http.response.start":
            await self._body.drop_rest()
            route = getattr(self._scope.get("route"), "path", "other")  # Paths themselves would make too many labels.
            self._metrics.requests.labels(route, message["status"]).inc()
            headers = MutableHeaders(scope=message)
            request_id = headers.setdefault("X-Request-Id", uuid.uuid4().hex)
            headers.setdefault("Request-Id", request_id)  # the name in Anthropic's API
            for name, value in SECURITY_HEADERS.items():
                headers.setdefault(name, value)
        await self._send(message)


class Refusal(JSONResponse):
    """An error response in the format of the request's API. It also logs the rejection, without any of the request body."""

    def __init__(self, failure: Failure) -> None:
        super().__init__(failure.body, failure.status, dict(failure.headers))
        self._failure = failure

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        caller = (scope.get("client") or ("an unknown address",))[0]
        level = logging.INFO if self.status_code < 500 else logging.WARNING
        if isinstance(self._failure.cause, NotReady):
            level = logging.DEBUG  # The cause is logged once, and probes would repeat it for as long as the gateway waits.
        log.log(level, "refused %s %s from %s: %s", scope["method"], quote(scope["path"]), caller, self._failure.reason)
        if is_ollama_request(_normalised(scope)):
            self.body = self.render(ollama_error(self._failure))
        elif is_anthropic_request(_normalised(scope)):
            self.body = self.render(error_body(self._failure))
        self.headers["Content-Length"] = str(len(self.body))
        await super().__call__(scope, receive, send)


async def while_connected(receive: Receive, work: Coroutine[Any, Any, Value]) -> Value:
    """Await `work`, or cancel it and raise ClientDisconnect if the client disconnects first.

    The work is cancelled only once, so it can finish closing its sessions. Starlette's anyio cancel scopes would cancel that
    cleanup too.
    """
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
