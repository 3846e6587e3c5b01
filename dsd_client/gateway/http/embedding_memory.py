"""Bounds the memory of all embedding and reranking requests together. Within the bound they wait, and past it they fail."""

from collections.abc import Callable

from fastapi import HTTPException, Request
from starlette.datastructures import Headers
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from dsd_client.gateway.auth.keys import WRONG_KEY, Keys

EMBEDDING_PATHS = ("/v1/embeddings", "/v1/rerank", "/v2/rerank", "/api/embed", "/api/embeddings")
MAX_HELD_BYTES = 1 << 30
"""The budget in bytes. It holds 12,000 requests with one chunk of 1,000 characters each, or one request with 55,000."""
REQUEST_BYTES = 64 << 10
"""A bound on a waiting request's connection, tasks and frames."""
BODY_COPIES = 16
"""A bound on the memory for one byte of a body: as it arrives, decoded, as texts, and as tokens."""
TEXT_BYTES, CONTAINER_BYTES = 512, 64
"""The Python objects for each text of a body, and for each list or object."""
RETRY_SECONDS = 2
_RESERVATION = "dsd.reservation"


class MemoryBudget:
    """The bytes that a gateway's requests have reserved."""

    def __init__(self) -> None:
        self.held = 0


class _Reservation:
    def __init__(self, budget: MemoryBudget) -> None:
        self._budget = budget
        self._held = 0

    def require_room(self, nbytes: int) -> None:
        """Raise a 413 if the request could never hold `nbytes` more, and a 429 if others are in its way."""
        if self._budget.held + nbytes <= MAX_HELD_BYTES:
            return
        is_too_large, bound = self._held + nbytes > MAX_HELD_BYTES, f"the gateway's {MAX_HELD_BYTES >> 20} MiB for embeddings"
        self.release()  # at once, or the other uploads would be refused too
        if is_too_large:
            raise HTTPException(413, f"the request needs more than {bound}; send its texts in several requests")
        raise HTTPException(429, f"waiting requests fill {bound}; try again later", {"Retry-After": str(RETRY_SECONDS)})

    def grow(self, nbytes: int) -> None:
        self.require_room(nbytes)
        self._held += nbytes
        self._budget.held += nbytes

    def release(self) -> None:
        self._budget.held -= self._held
        self._held = 0


class EmbeddingAdmission:
    """ASGI middleware that reserves a request's memory as its body arrives, until its response is sent."""

    def __init__(self, app: ASGIApp, budget: MemoryBudget, keys: Keys) -> None:
        self._app = app
        self._budget = budget
        self._keys = keys

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if scope["type"] != "http" or scope["path"] not in EMBEDDING_PATHS:
            await self._app(scope, receive, send)
            return
        reservation = scope[_RESERVATION] = _Reservation(self._budget)
        is_admitted = False

        async def receive_reserved() -> Message:
            nonlocal is_admitted
            if not is_admitted:
                self._admit(Headers(scope=scope), reservation)
                is_admitted = True
            message = await receive()
            reservation.grow(_parsed_bytes(message.get("body", b"")))
            return message

        try:
            await self._app(scope, receive_reserved, send)
        finally:
            reservation.release()

    def _admit(self, headers: Headers, reservation: _Reservation) -> None:
        if self._keys and self._keys.caller_in(headers) is None:  # The route would read the body first.
            raise HTTPException(401, WRONG_KEY, {"WWW-Authenticate": "Bearer"})
        reservation.require_room(REQUEST_BYTES + BODY_COPIES * int(headers.get("content-length", "0")))
        reservation.grow(REQUEST_BYTES)


def reserve_for(request: Request) -> Callable[[int], None]:
    """Return a function that reserves further bytes for a request, or raises its refusal."""
    reservation: _Reservation = request.scope[_RESERVATION]
    return reservation.grow


def _parsed_bytes(part: bytes) -> int:
    """Return a bound on the memory that a part of a JSON body takes once it is parsed and tokenized."""
    texts, containers = (part.count(b'"') - part.count(b'\\"')) // 2, part.count(b"[") + part.count(b"{")
    return BODY_COPIES * len(part) + TEXT_BYTES * texts + CONTAINER_BYTES * containers
