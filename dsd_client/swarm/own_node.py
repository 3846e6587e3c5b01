"""Wakes this machine's node from its pause on battery, if one of its owner's requests cannot run without it."""

import asyncio
import logging
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AbstractAsyncContextManager, asynccontextmanager, suppress
from dataclasses import replace

from dsd_client.swarm.client import SwarmClient
from dsd_client.swarm.config import ClientConfig
from dsd_core.errors import DsdError, Fault
from dsd_core.local_state.resting_node import WAKE_SECONDS, resting_node

log = logging.getLogger(__name__)

NOTICE_SECONDS = 15.0
"""How long a request waits for the peer list to show a whole model once the node serves. Other layers may be missing too."""
POLL_SECONDS = 0.5


@asynccontextmanager
async def client_with_own_node(config: ClientConfig) -> AsyncIterator[SwarmClient]:
    """Open a command's client, after waking this machine's node if a public swarm needs that."""
    client = SwarmClient(config)
    if client.is_public:
        await wake_own_node(lambda: is_served_for(SwarmClient(replace(config, drafter="none"))))
    async with client:
        yield client


async def wake_own_node(can_do_without: Callable[[], Awaitable[bool]]) -> None:
    """Return once a request to a public swarm may go on. If the model is still incomplete, the request's own error says why."""
    node = resting_node()
    if node is None or await can_do_without():
        return
    log.warning("this machine has paused on battery, and loads its layers for you")
    await asyncio.to_thread(node.wake)
    with suppress(TimeoutError):
        async with asyncio.timeout(WAKE_SECONDS):
            while node.is_resting():  # noqa: ASYNC110 - files have no event
                await asyncio.sleep(POLL_SECONDS)
        async with asyncio.timeout(NOTICE_SECONDS):
            while not await can_do_without():  # noqa: ASYNC110 - the peer list has no event
                await asyncio.sleep(POLL_SECONDS)


async def is_served_for(connection: AbstractAsyncContextManager[SwarmClient]) -> bool:
    """Return whether nodes serve all layers of a client's model. Raises the errors of `connection` that no peer has caused."""
    try:
        async with connection as client:
            listing, shape = await client.listing(), client.target.shape
            return listing.is_ready(shape) and listing.outage(shape) is None
    except DsdError as error:
        if error.fault < Fault.PEER:
            raise
        return False
