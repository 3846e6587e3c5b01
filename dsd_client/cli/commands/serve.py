"""`dsd-client serve`: expose the swarm through OpenAI's, Anthropic's and Ollama's HTTP APIs."""

import asyncio
import logging
import signal
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import AsyncExitStack, contextmanager
from functools import partial
from pathlib import Path
from typing import Any, cast

from dsd_client.cli.commands.options import GenerationOptions
from dsd_client.gateway.app import AppState
from dsd_client.gateway.auth.keys import read_keys
from dsd_client.gateway.config import AdmissionConfig, GatewayConfig
from dsd_client.gateway.controls.machine import Controls
from dsd_client.gateway.gateway import Gateway
from dsd_client.gateway.models.drafter_choice import follow_drafter
from dsd_client.gateway.models.waiting import ClientOpener, follow_models, follows_swarm, is_public, open_default
from dsd_client.gateway.monitoring.home_report import HomeReport
from dsd_client.gateway.pairing import serve_paired_devices
from dsd_client.gateway.server import require_key_beyond_loopback, require_origins
from dsd_client.gateway.server import serve as serve_gateway
from dsd_client.gateway.web.expulsion import announce_expulsion
from dsd_client.gateway.web.public_status import entry_addresses, published_address
from dsd_client.gateway.web.status_page import StatusPage
from dsd_client.swarm.client import SwarmClient
from dsd_client.swarm.config import ClientConfig
from dsd_client.swarm.conversation_options import ConversationOptions
from dsd_core.address import Address
from dsd_core.cli.events import Events
from dsd_core.cli.interpreter import prepare_to_serve
from dsd_core.errors import StorageFull, UsageError
from dsd_core.network.access.owner_key import owner_key, owners_link, write_redirect
from dsd_core.network.http_server import listening
from dsd_core.network.links.local_host import require_local
from dsd_core.reporting.swarm_wait import SwarmWait
from dsd_core.system.tasks import in_background
from dsd_core.system.wake_lock import stay_awake_while
from dsd_core.waiting import retry

log = logging.getLogger(__name__)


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
    *,
    wait: bool = False,
    controls: Controls | None = None,
    embedding_models: Sequence[str] = (),
    status_page: str | None = None,
) -> None:
    """Run the gateway until cancelled. Raises DsdError if it cannot start.

    With `wait`, it answers at once, and opens its client when the swarm is ready. Without `--model`, it serves every model of
    the swarm. `status_page` is the HOST:PORT of the page that needs no key.
    """
    status_address = Address.parse(status_page) if status_page else None
    wait = wait or status_address is not None  # A swarm that lacks layers has the most reason to show itself.
    keys = read_keys(api_keys) if api_keys else []
    require_key_beyond_loopback(host, api_key, keys)
    require_origins(cors_origins)
    client = options.client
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
        controls=controls,
        owner_key=controls.owner_key if controls else partial(owner_key, options.data_dir),
        is_public=is_public(client),
        data_dir=options.data_dir,
        embedding_models=embedding_models,
        reasoning=lambda: (controls.reasoning() if controls else None) or options.reasoning,
    )
    gateway, events = Gateway(None, config, client), Events(as_json=as_json)
    state = AppState(gateway)
    await gateway.embedder.check_offered()
    if wait:
        SwarmClient(client)  # Invalid options are not worth waiting for.
        await retry(partial(require_local, host), events.waiting)
    async with AsyncExitStack() as cleanup:
        listeners = cleanup.enter_context(listening(host, port))
        url = _url(host, listeners[0].getsockname()[1])
        first_client = await cleanup.enter_async_context(AsyncExitStack())
        cleanup.push_async_callback(gateway.router.pool.close)
        report = _StateReport(gateway, events, url, as_json)
        if wait:
            _print_listening(events, url, as_json)
        else:
            gateway.open(await open_default(client, first_client), first_client)
            report()
        await cleanup.enter_async_context(in_background(_track_swarm(gateway, client, first_client, report)))
        if controls is None:  # `dsd up` hands the key to the browser itself.
            await asyncio.to_thread(_offer_owners_link, options.data_dir, url, as_json)
        if status_address:
            await _show_status(gateway, status_address, client.join, events, cleanup)
        if controls is not None:
            await cleanup.enter_async_context(in_background(HomeReport(gateway, events).run()))
            named = client.drafter if isinstance(client.drafter, str) else None
            drafters = follow_drafter(gateway.router.pool, named, controls.drafter)
            await cleanup.enter_async_context(in_background(drafters))
            await cleanup.enter_async_context(in_background(serve_paired_devices(state, controls.pairing, events)))
            await cleanup.enter_async_context(in_background(stay_awake_while(lambda: gateway.admission.running > 0)))
        before_stop = partial(announce_expulsion, gateway, state.chats) if controls else None
        with _when_interrupted_again(gateway.stop):
            await serve_gateway(state, *listeners, before_stop=before_stop)


async def _show_status(
    gateway: Gateway, address: Address, join: Sequence[str], events: Events, cleanup: AsyncExitStack
) -> None:
    listeners = cleanup.enter_context(listening(address.host, address.port))
    published = published_address(join)
    page = StatusPage(gateway, published, entries=entry_addresses(join))
    await cleanup.enter_async_context(in_background(page.serve(listeners)))
    url = _url(address.host, listeners[0].getsockname()[1])
    events.emit("status_page", url=url)
    log.info("anyone can see the swarm at %s", url)
    if published is None:
        log.warning("the status page offers no address that others can join; for a public swarm, add --join PUBLIC-HOST")


async def _track_swarm(gateway: Gateway, client: ClientConfig, cleanup: AsyncExitStack, report: Callable[[], None]) -> None:
    """Open the gateway if it is waiting, and then follow the swarm's models.

    With `--model` it serves only that one. Under `dsd up`, where that is the machine's own model, it serves the others too.
    """
    serves_all = follows_swarm(client) or gateway.config.controls is not None

    def on_wait(state: SwarmWait) -> None:
        gateway.wait(state)
        report()

    if gateway.waiting:
        opener = ClientOpener(client, on_wait, gateway.router.preview if serves_all else lambda _: None)
        gateway.open(await opener.open(cleanup), cleanup)
        report()
    if serves_all:
        await follow_models(client, gateway.picker, report)


class _StateReport:
    """Reports what the gateway waits for, and each default model once it is ready."""

    def __init__(self, gateway: Gateway, events: Events, url: str, as_json: bool) -> None:
        self._gateway = gateway
        self._events = events
        self._url = url
        self._as_json = as_json
        self._reported: SwarmClient | None = None

    def __call__(self) -> None:
        gateway, url = self._gateway, self._url
        if state := gateway.waiting:
            self._events.waiting(state.reason, state.message)
        elif gateway.client is not self._reported:
            self._reported = gateway.client
            prepare_to_serve()
            self._events.emit("ready", url=url, model=gateway.model)
            if not self._as_json:
                print(f"ready: {gateway.model} at {url}/v1, and a page at {url}", file=sys.stderr, flush=True)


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


def _offer_owners_link(data_dir: Path, url: str, as_json: bool) -> None:
    """Store the link with the owner's key in a private file. Only a terminal is shown the link itself, never a log."""
    try:
        link = owners_link(url, owner_key(data_dir))
        redirect = write_redirect(data_dir, link)
    except (StorageFull, UsageError) as error:
        log.warning("the page has no owner's key: %s", error)
        return
    if not as_json:
        print(f"your own link to the page: {link if sys.stderr.isatty() else redirect.absolute().as_uri()}", file=sys.stderr)


def _print_listening(events: Events, url: str, as_json: bool) -> None:
    if as_json:
        events.emit("listening", url=url)
    else:
        print(f"listening: the page at {url} shows the swarm until it is ready", file=sys.stderr, flush=True)
