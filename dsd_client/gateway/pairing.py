"""Serves the page and the APIs to paired devices, on a second port with a key of its own.

The first port stays as it is, so the apps on this machine need no key. The second has none of the owner's controls.
"""

import asyncio
import logging
from collections.abc import Callable
from contextlib import suppress

from dsd_client.gateway.app import AppState, create_app
from dsd_client.gateway.controls.machine import Pairing
from dsd_client.gateway.server import GRACE_SECONDS
from dsd_core.cli.events import Events
from dsd_core.errors import AddressInUse, DsdError
from dsd_core.network.http_server import HttpServer, listen

log = logging.getLogger(__name__)

POLL_SECONDS = 0.5
CLOSING_SECONDS = 0.25
"""uvicorn accepts connections for up to 0.1 s after it is told to exit."""


async def serve_paired_devices(state: AppState, saved: Callable[[], Pairing | None], events: Events) -> None:
    """Listen on all addresses for as long as a pairing is `saved`, which may block. Runs until cancelled."""

    async def current() -> Pairing | None:
        with suppress(DsdError):  # A damaged file admits nobody. `dsd pair` says what is wrong with it.
            return await asyncio.to_thread(saved)
        return None

    failed = None
    while True:
        if (pairing := await current()) is None:
            await asyncio.sleep(POLL_SECONDS)
            continue
        try:
            listener = listen("0.0.0.0", pairing.port)
        except AddressInUse:
            if failed != pairing:
                log.warning("another program uses port %d, so paired devices cannot connect; see `dsd pair`", pairing.port)
                events.emit("paired", port=None)  # An earlier gateway may have reported the port as open.
            failed = pairing
            await asyncio.sleep(POLL_SECONDS)
            continue
        with listener:
            app = await asyncio.to_thread(create_app, state, pairing.key)
            server = HttpServer(app, grace_seconds=2 * GRACE_SECONDS)
            serving = asyncio.create_task(server.serve([listener]))
            events.emit("paired", port=pairing.port)
            seconds_left = GRACE_SECONDS
            try:
                while await current() == pairing:  # noqa: ASYNC110 - another process writes the file
                    await asyncio.sleep(POLL_SECONDS)
                seconds_left = 0  # The devices are locked out.
            finally:
                server.should_exit = True
                await asyncio.wait([serving], timeout=seconds_left + CLOSING_SECONDS)
                server.disconnect_all()
                await serving
            for chats in list(app.state.guests):  # An answer on the page outlives its connection.
                chats.abandon_answers()
        events.emit("paired", port=None)
