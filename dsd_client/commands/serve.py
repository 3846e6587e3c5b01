"""`dsd-client serve`: expose the swarm through OpenAI's and Anthropic's HTTP APIs."""

import asyncio
import json
import signal
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any, cast

from dsd_client.client import Client, ConversationOptions
from dsd_client.commands.options import GenerationOptions
from dsd_client.gateway.admission import AdmissionConfig
from dsd_client.gateway.gateway import Gateway, GatewayConfig
from dsd_client.gateway.keys import read_keys
from dsd_client.gateway.server import require_key_beyond_loopback, require_origins
from dsd_client.gateway.server import serve as serve_gateway
from dsd_core.network.http_server import listening


async def serve(
    options: GenerationOptions,
    host: str,
    port: int,
    api_key: str | None,
    admission: AdmissionConfig,
    as_json: bool,
    api_keys: Path | None = None,
    aliases: Sequence[str] = (),
    cors_origins: Sequence[str] = (),
) -> None:
    """Run the gateway until cancelled. Raises DsdError if it cannot start."""
    keys = read_keys(api_keys) if api_keys else []
    require_key_beyond_loopback(host, api_key, keys)
    require_origins(cors_origins)
    with listening(host, port) as listeners:
        async with Client(**options.client) as client:
            config = GatewayConfig(
                api_key=api_key,
                api_keys=keys,
                aliases=aliases,
                cors_origins=cors_origins,
                max_new_tokens=options.limit,
                stop=options.stop,
                sampling=options.sampling,
                options=cast(ConversationOptions, options.conversation),
                admission=admission,
            )
            gateway = Gateway(client, config)
            _print_ready(gateway, _url(host, listeners[0].getsockname()[1]), as_json)
            with _when_interrupted_again(gateway.stop):
                await serve_gateway(gateway, *listeners)


@contextmanager
def _when_interrupted_again(stop: Callable[[], None]) -> Iterator[None]:
    """Make a second Ctrl-C call `stop` instead of raising inside the shutdown code. The first is handled as usual."""
    loop = asyncio.get_running_loop()
    first: Any = signal.getsignal(signal.SIGINT)

    def on_interrupt(*received: Any) -> None:
        signal.signal(signal.SIGINT, lambda *_: loop.call_soon_threadsafe(stop))
        first(*received)

    if not callable(first):  # A shell starts background jobs with SIGINT ignored.
        yield
        return
    signal.signal(signal.SIGINT, on_interrupt)
    try:
        yield
    finally:
        signal.signal(signal.SIGINT, first)


def _url(host: str, port: int) -> str:
    """Return the gateway's URL. `localhost` becomes 127.0.0.1, because clients differ in how they resolve it."""
    name = "127.0.0.1" if host == "localhost" else f"[{host}]" if ":" in host else host
    return f"http://{name}:{port}"


def _print_ready(gateway: Gateway, url: str, as_json: bool) -> None:
    if as_json:
        print(json.dumps({"event": "ready", "url": url, "model": gateway.model}), flush=True)
    else:
        print(f"ready: {gateway.model} at {url}/v1, and a page at {url}", file=sys.stderr, flush=True)
