"""Bounds the memory of the generation requests that wait or run, by the size of their bodies and documents."""

import re
from collections.abc import AsyncIterator, Iterator
from contextlib import contextmanager

from fastapi import Request

from dsd_client.gateway.engine.admission import Admission
from dsd_client.gateway.engine.request_size import add_request_bytes
from dsd_core.errors import OutOfCapacity

MAX_BACKLOG_BYTES = 64 << 20
"""The most bytes of all their bodies together. As prose that is 16 million tokens, whose ids take about 0.6 GB."""
MIN_BACKLOG_REQUESTS = 96
"""The number of requests that are taken whatever their size, so that a few with photos do not shut out the others."""
GENERATION_PATH = re.compile(
    r"/(v1/(chat/completions|completions|responses|messages)|api/(chat|generate)|completion|infill|tokenize)"
)


class RequestBacklog:
    """A dependency of the APIs' routes, which lasts until the response has been sent. Raises OutOfCapacity."""

    def __init__(self, admission: Admission) -> None:
        self._admission = admission
        self._requests = 0
        self._bytes = 0

    async def __call__(self, request: Request) -> AsyncIterator[None]:
        if request.method != "POST" or not GENERATION_PATH.match(request.scope["path"]):
            yield
            return
        with self.holding(len(await request.body())):
            yield

    @contextmanager
    def holding(self, size: int) -> Iterator[None]:
        """Count a request of `size` bytes during the block, and whatever it adds by `add_request_bytes`."""
        self._require_room(size, self._requests)
        self._requests, self._bytes = self._requests + 1, self._bytes + size

        def grow(nbytes: int) -> None:
            nonlocal size
            self._require_room(nbytes, self._requests - 1)
            size, self._bytes = size + nbytes, self._bytes + nbytes

        add_request_bytes.set(grow)
        try:
            yield
        finally:
            self._requests, self._bytes = self._requests - 1, self._bytes - size

    def _require_room(self, nbytes: int, other_requests: int) -> None:
        if other_requests >= MIN_BACKLOG_REQUESTS and self._bytes + nbytes > MAX_BACKLOG_BYTES:
            message = f"{other_requests} requests of {self._bytes >> 20} MiB are open, which is this gateway's limit"
            raise OutOfCapacity(message, "try again later", retry_after=self._admission.retry_seconds)
