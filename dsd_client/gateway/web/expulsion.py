"""Tells the open pages that the gateway ends because the founder has excluded its machine. They would only see it go."""

import asyncio
from collections.abc import Awaitable, Callable

from dsd_client.gateway.chats.person_chats import PageChats
from dsd_client.gateway.gateway import Gateway
from dsd_core.errors import DsdError, Fault

NOTICE_SECONDS = 1.0
"""The time for a page to ask for its chats again. The launcher of an excluded node kills the gateway after two seconds."""


class Expelled(DsdError):
    """The swarm no longer admits this machine."""

    fault = Fault.PEER


def expulsion_check(gateway: Gateway) -> Callable[[], Awaitable[None]]:
    """Return the dependency that refuses all requests once the swarm has excluded this machine."""

    async def check() -> None:
        if gateway.expulsion:
            raise Expelled(gateway.expulsion)

    return check


async def announce_expulsion(gateway: Gateway, chats: PageChats) -> None:
    """If this machine has been excluded, refuse all requests with the reason for a moment. Call it before the server stops."""
    if not gateway.expulsion and (controls := gateway.config.controls):
        gateway.expulsion = await asyncio.to_thread(controls.expulsion)
    if gateway.expulsion:
        chats.wake_pages()
        await asyncio.sleep(NOTICE_SECONDS)
