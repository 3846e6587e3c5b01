"""Has the nodes remove the prefixes of the chats that are deleted on the page. No request waits for that."""

import asyncio
import logging
from collections import deque

from dsd_client.gateway.models.model_pool import ModelPool
from dsd_client.swarm.config import ClientConfig
from dsd_client.swarm.peers.forgetting import forget_chats
from dsd_client.swarm.peers.swarm_choice import SwarmChoice
from dsd_core.errors import DsdError

log = logging.getLogger(__name__)

MAX_WAITING = 4096
"""The most deleted chats that wait to be reported. A node's disk holds a quarter as many prefixes."""


class DeletedChats:
    """Reports deleted chats in batches, one at a time, through the gateway's clients."""

    def __init__(self, pool: ModelPool, config: ClientConfig | None) -> None:
        """`config` says how to reach the swarm while no model is loaded."""
        self._pool = pool
        self._config = config
        self._waiting = deque[str](maxlen=MAX_WAITING)
        self._reporting: asyncio.Task[None] | None = None

    def add(self, name: str) -> None:
        """Note the `ChatKey.name` of a deleted chat."""
        self._waiting.append(name)
        if self._reporting is None or self._reporting.done():
            self._reporting = asyncio.create_task(self._report_all())

    async def close(self) -> None:
        """Wait until all are reported, which each node's deadline bounds."""
        if self._reporting:
            await self._reporting

    async def _report_all(self) -> None:
        while names := list(self._waiting):
            self._waiting.clear()
            try:
                await self._report(names)
            except DsdError as error:
                log.warning("the nodes were not told of a deleted chat, whose prefixes stay until they expire: %s", error)

    async def _report(self, names: list[str]) -> None:
        models = list(self._pool.loaded)
        for model in models:
            if not model.is_retired:  # It may have been closed during another's turn.
                with model.in_use():
                    await model.client.forget_chats(names)
        if (config := self._config) and not models:  # The swarm is paused or incomplete, but some of its nodes may be on.
            swarm = SwarmChoice(config.join, None, config.data_dir, config.insecure_loopback, None).connect()
            try:
                await forget_chats(swarm, names)
            finally:
                await swarm.close()
