"""Runs the gateway's HTTP server, with startup checks and graceful shutdown."""

import asyncio
import re
import socket
from collections.abc import Callable, Coroutine, Sequence
from contextlib import suppress
from typing import Any

from dsd_client.gateway.app import AppState, create_app
from dsd_client.gateway.auth.keys import Keys
from dsd_client.gateway.auth.origins import is_loopback
from dsd_core.cli.stop_signals import DRAIN_SECONDS
from dsd_core.errors import UsageError
from dsd_core.network.http_server import HttpServer
from dsd_core.system.open_files import allow_open_files
from dsd_core.system.tasks import run_shielded

OPEN_FILES = 1 << 15
"""Each waiting request holds a connection. This is twice as many as may wait, so that further ones get their refusal."""
GRACE_SECONDS = 5
"""Seconds that running requests get to finish at shutdown. Under `dsd up` they get as long as its node drains.

The rest are then interrupted, and get this time again to send their error.
"""
POLL_SECONDS = 0.1


def require_key_beyond_loopback(host: str, api_key: str | None, api_keys: Sequence[str] = ()) -> None:
    """Raise UsageError if `host` is not loopback and no API key is set: anyone could use the swarm as this client."""
    if not Keys([*api_keys, *([] if api_key is None else [api_key])]) and not is_loopback(host):
        raise UsageError(f"--host {host} can be reached from other machines", "set a key with --api-key", "DSD_API_KEY")


def require_origins(origins: Sequence[str]) -> None:
    """Raise UsageError unless every CORS origin is `*` or has the form scheme://host[:port] that browsers send."""
    for origin in origins:
        if not re.fullmatch(r"\*|[a-z][a-z0-9+.-]*://[^/\s]+", origin):
            raise UsageError(f"--cors-origin {origin} is not an origin", "write it without a path, as https://chat.example.org")


async def serve(
    state: AppState,
    listener: socket.socket,
    *others: socket.socket,
    before_stop: Callable[[], Coroutine[Any, Any, None]] | None = None,
) -> None:
    """Serve HTTP until cancelled, then await `before_stop`, and shut down gracefully.

    New connections are refused, and running requests get some time before they end with an error. A second cancellation
    ends them immediately.
    """
    allow_open_files(OPEN_FILES)
    gateway = state.gateway
    loop, seconds = asyncio.get_running_loop(), int(DRAIN_SECONDS) if gateway.config.controls else GRACE_SECONDS
    server = HttpServer(create_app(state), grace_seconds=seconds + GRACE_SECONDS)
    deadline = 0.0

    async def run() -> None:
        await state.chats.open()
        await server.serve([listener, *others])
        admission = gateway.admission  # It also counts the requests of paired devices, which have their own server.
        while (admission.running or admission.waiting) and loop.time() < deadline:  # noqa: ASYNC110
            await asyncio.sleep(POLL_SECONDS)

    serving = asyncio.create_task(run())
    try:
        await asyncio.shield(serving)
    finally:
        if before_stop:
            with suppress(asyncio.CancelledError):
                await before_stop()
        server.should_exit, deadline = True, loop.time() + seconds
        stopping = loop.call_later(seconds, gateway.stop)
        while not serving.done():
            try:
                await asyncio.shield(serving)
            except asyncio.CancelledError:
                gateway.stop()
        stopping.cancel()
        await run_shielded(state.chats.close())
        await run_shielded(state.deleted_chats.close())
        await run_shielded(gateway.embedder.close())
