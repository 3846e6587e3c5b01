"""Wakes this machine's node from its pause on battery, if one of its owner's requests cannot run without it."""

import asyncio
from contextlib import suppress

from dsd_client.gateway.models.model_router import ModelRouter
from dsd_client.gateway.web.controls import Controls
from dsd_core.errors import DsdError
from dsd_core.local_state.home_files import Phase
from dsd_core.waiting import Reason

LOAD_SECONDS = 300.0
"""How long a request waits for the node to load its layers, which are on its disk."""
NOTICE_SECONDS = 15.0
"""How long it then waits for the peer list to show a whole model. Other layers may be missing too."""
POLL_SECONDS = 0.5


async def wake_own_node(router: ModelRouter, controls: Controls) -> None:
    """Return once the request may go on. If the model is still incomplete, the request's own error says why."""

    async def is_serving() -> bool:
        return (await asyncio.to_thread(controls.machine))["state"] == Phase.SERVING

    machine = await asyncio.to_thread(controls.machine)
    if machine.get("pause") != Reason.BATTERY or await _is_model_served(router):
        return
    await asyncio.to_thread(controls.set_paused, False)
    with suppress(TimeoutError):
        async with asyncio.timeout(LOAD_SECONDS):
            while not await is_serving():  # noqa: ASYNC110 - files have no event
                await asyncio.sleep(POLL_SECONDS)
        async with asyncio.timeout(NOTICE_SECONDS):
            while not await _is_model_served(router):  # noqa: ASYNC110 - the peer list has no event
                await asyncio.sleep(POLL_SECONDS)


async def _is_model_served(router: ModelRouter) -> bool:
    with suppress(DsdError), router.default.in_use():
        client = router.default.client
        listing = await client.listing(follow=True)
        return listing.is_ready(client.target.shape) and listing.outage(client.target.shape) is None
    return False
