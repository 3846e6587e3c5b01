"""Notices that the swarm has replaced a connection's model. Otherwise requests would wait for nodes that never return."""

import asyncio
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from typing import TypeVar

from dsd_core.errors import DsdError, ErrorText, NoPeers, NotCovered, PeerLost, Refused
from dsd_core.system.tasks import in_background

Value = TypeVar("Value")

POLL_SECONDS = 2.0
"""How long a request goes without output before the swarm's models are listed, and the pause between two such listings."""
SWITCHED = ErrorText("the swarm has switched to another model during this request", "ask again")


class ModelReplaced(PeerLost):
    """The connection is of no further use, and a new one would get the swarm's new model."""

    code = PeerLost.code


class ModelWatch:
    """Watches one connection for all its requests. A request that begins promptly costs no listing."""

    def __init__(self, is_replaced: Callable[[], Awaitable[bool]]) -> None:
        self._is_replaced = is_replaced
        self._is_known_replaced = False
        self._next_poll = 0.0

    async def unless_replaced(self, start: Callable[[], Awaitable[Value]]) -> Value:
        """Return the result of `start`. Raise ModelReplaced if that is why it waits or fails."""
        with self.explaining():
            try:
                async with in_background(self._poll()):
                    return await start()
            except (NoPeers, NotCovered, PeerLost, Refused):
                await self._check()
                raise

    @contextmanager
    def explaining(self) -> Iterator[None]:
        """Once the model is replaced, raise ModelReplaced for any error, since another request closes the connection."""
        try:
            yield
        except DsdError as error:
            if not self._is_known_replaced:
                raise
            replaced = ModelReplaced(SWITCHED)
            replaced.text, replaced.token_ids = error.text, error.token_ids
            raise replaced from None

    async def _poll(self) -> None:
        clock = asyncio.get_running_loop().time
        while True:
            await asyncio.sleep(POLL_SECONDS)
            if self._is_known_replaced or clock() >= self._next_poll:
                self._next_poll = clock() + POLL_SECONDS
                await self._check()

    async def _check(self) -> None:
        if self._is_known_replaced or await self._is_replaced():
            self._is_known_replaced = True
            raise ModelReplaced(SWITCHED)
