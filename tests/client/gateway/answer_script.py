"""Replaces the completions behind the page's answers, since the test model writes no Markdown and cannot be paused."""

import asyncio
import json
from contextlib import aclosing, contextmanager
from contextvars import ContextVar
from unittest.mock import patch

from dsd_client.gateway.chats import watching
from dsd_client.gateway.chats.completions import Completions
from dsd_client.gateway.http.sse import encode_event

SECONDS = 60
FAILURE = {"error": {"message": "the swarm is gone", "code": "no_peers"}}

_completion = ContextVar("completion")


def thought(text):
    return {"choices": [{"delta": {"reasoning_content": text}}], "dsd": {"tokens": [{"origin": "bonus", "text": text}]}}


class Completion:
    """One completion, which waits for the events that a test sends."""

    def __init__(self, script, caller):
        self.caller = caller
        self.is_closed = asyncio.Event()
        self._script = script
        self._body = asyncio.get_running_loop().create_future()
        self._events = asyncio.Queue()

    async def request(self):
        """Return its body for /v1/chat/completions."""
        return await asyncio.wait_for(asyncio.shield(self._body), SECONDS)

    async def send(self, *events, finish=None):
        """Deliver events: a text as content, a dict as a chunk, and bytes as they are. With a `finish` reason, it then ends."""
        chunks = [{"choices": [{"delta": {"content": each}}]} if isinstance(each, str) else each for each in events]
        has_failed = any(isinstance(chunk, dict) and "error" in chunk for chunk in chunks)
        chunks += [{"choices": [{"delta": {}, "finish_reason": finish}]}] if finish and not has_failed else []
        await self.request()
        self._events.put_nowait(b"".join(each if isinstance(each, bytes) else encode_event(each) for each in chunks))
        await asyncio.wait_for(self._events.join(), SECONDS)
        if finish:
            self._events.put_nowait(None)
            await asyncio.wait_for(self.is_closed.wait(), SECONDS)

    async def events(self, body):
        self._body.set_result(json.loads(json.dumps(body)))
        try:
            while (event := await self._events.get()) is not None:
                self._script.deliveries += 1
                yield event
                self._events.task_done()
        finally:
            self.is_closed.set()

    def abandon(self):
        self._events.put_nowait(None)


class Script:
    """The `completions` that have begun, oldest first, and the number of `deliveries` to all of them."""

    def __init__(self):
        self.completions = []
        self.deliveries = 0


@contextmanager
def scripted_answers():
    """Yield the script of all answers that begin during the block. Each event to a tab then has the script's `deliveries`."""
    script, real_complete = Script(), Completions.complete

    async def run(completion, events):
        _completion.set(completion)
        async with aclosing(events):
            async for event in events:
                yield event

    def complete(completions, store, chat):
        script.completions.append(Completion(script, completions.caller))
        return run(script.completions[-1], real_complete(completions, store, chat))

    with (
        patch.object(Completions, "complete", complete),
        patch.object(Completions, "stream", lambda _, body: _completion.get().events(body)),
        patch.object(watching, "encode_event", lambda event: encode_event({**event, "deliveries": script.deliveries})),
    ):
        try:
            yield script
        finally:
            for completion in script.completions:
                completion.abandon()
