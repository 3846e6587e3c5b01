"""The requests that wait for a drafter's worker, which takes one message at a time. Those for drafts share a message."""

import asyncio
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Any

from dsd_core.errors import DsdError
from dsd_engine.llama_cpp.ipc.messages import Message
from dsd_engine.llama_cpp.ipc.replies import Proposed

Fields = dict[str, Any]

PROPOSE = "drafter propose"
MAX_BATCH_SESSIONS, MAX_BATCH_TOKENS = 16, 1024
"""The sessions and the committed tokens of one message. They bound the wait of the requests behind it."""
ALONE = 0
"""The group size of a request that shares no message, as when it prefills."""


@dataclass(slots=True, eq=False)
class _Request:
    kind: str
    fields: Fields
    group_size: int
    asked_at: float
    reply: asyncio.Future[Fields] = field(default_factory=asyncio.Future)


class RequestQueue:
    """Serves requests in order. Each session queues at most one, and may cancel it at any time."""

    def __init__(self, send: Callable[[Message], asyncio.Future[Message]]) -> None:
        self.sessions: set[int] = set()
        """The ids of the open sessions. The rest of a larger group belongs to other clients."""
        self._send = send
        self._waiting: list[_Request] = []
        self._is_busy = False
        self._timer: asyncio.TimerHandle | None = None
        self._pass_seconds = 0.0
        """The time of the drafter's latest pass, which is the longest that a request waits for the rest of its group."""

    def ask(self, kind: str, fields: Fields, group_size: int = ALONE) -> asyncio.Future[Fields]:
        """Queue a request, and return the future of its reply or of the worker's DsdError."""
        request = _Request(kind, fields, group_size, asyncio.get_running_loop().time())
        self._waiting.append(request)
        self._dispatch()
        return request.reply

    def _dispatch(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        loop, self._timer = asyncio.get_running_loop(), None
        self._waiting = [request for request in self._waiting if not request.reply.done()]
        if self._is_busy or not self._waiting:
            return
        first = self._waiting[0]
        deadline = first.asked_at + self._pass_seconds
        if len(self._waiting) < min(first.group_size, len(self.sessions)) and loop.time() < deadline:
            self._timer = loop.call_at(deadline, self._dispatch)
            return
        batch = self._batch() if first.group_size != ALONE else [first]
        self._waiting = [request for request in self._waiting if request not in batch]
        fields = {"requests": [request.fields for request in batch]} if first.kind == PROPOSE else first.fields
        try:
            sent = self._send(Message(first.kind, fields))
        except DsdError as error:
            sent = loop.create_future()
            sent.set_exception(error)
        self._is_busy = True
        sent.add_done_callback(partial(self._on_reply, batch))

    def _batch(self) -> list[_Request]:
        batch, tokens = list[_Request](), 0
        for request in self._waiting:
            if request.group_size != ALONE and (not batch or tokens + len(request.fields["added"]) <= MAX_BATCH_TOKENS):
                batch.append(request)
                tokens += len(request.fields["added"])
        return batch[:MAX_BATCH_SESSIONS]

    def _on_reply(self, batch: Sequence[_Request], sent: asyncio.Future[Message]) -> None:
        error = None if sent.cancelled() else sent.exception()
        for index, request in enumerate(batch):
            if sent.cancelled() or request.reply.done():
                request.reply.cancel()
            elif error:
                request.reply.set_exception(error)
            elif request.kind == PROPOSE:
                proposed = Proposed(**sent.result().fields)
                self._pass_seconds = proposed.level_seconds or self._pass_seconds
                request.reply.set_result(proposed.replies[index])
            else:
                request.reply.set_result(dict(sent.result().fields))
        if len(batch) > 1 or self._waiting:  # The sessions that ask again at once join the next batch.
            asyncio.get_running_loop().call_soon(self._resume)
        else:
            self._resume()

    def _resume(self) -> None:
        self._is_busy = False
        self._dispatch()
