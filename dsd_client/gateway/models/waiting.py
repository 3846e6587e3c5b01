"""Polls the swarm's peer list for a gateway: to open its first client with `--wait`, and to follow the swarm's models."""

import asyncio
import time
from collections.abc import AsyncGenerator, Callable
from contextlib import AsyncExitStack, aclosing, suppress
from dataclasses import replace

from dsd_client.gateway.models.model_picker import ModelPicker
from dsd_client.swarm.client import SwarmClient
from dsd_client.swarm.config import ClientConfig
from dsd_client.swarm.peers.swarm import Swarm
from dsd_client.swarm.peers.swarm_listing import SwarmListing
from dsd_core.errors import DsdError, Refused
from dsd_core.network.joining.last_swarm import LastSwarm
from dsd_core.network.seeds import Seeds
from dsd_core.network.transport import transport
from dsd_core.planning.absence import is_worth_waiting
from dsd_core.planning.model_mismatch import MAX_NAME_CHARACTERS
from dsd_core.reporting.swarm_wait import SwarmWait, what_is_missing
from dsd_core.system.tasks import in_background
from dsd_core.waiting import Reason, backoff, reason_to_wait

POLL_SECONDS = 0.5
"""The interval between two peer lists while a node answers. It delays the first answer, and paces the page's progress bars."""
SWITCHABLE_POLL_SECONDS = 1.0
"""The interval while the gateway serves a swarm with a founder. Requests wait this long for a model that is already gone."""
STEADY_POLL_SECONDS = 5.0
"""The interval while it serves any other swarm, which may be large. It delays only the listing of a new model."""
MAX_REDIAL_SECONDS = 2.0
"""The longest pause between attempts to reach a seed. The gateway's own node is often just starting."""


class ClientOpener:
    """Follows the swarm's peer list, and tries to open a `SwarmClient` whenever the list looks complete.

    It also tries once when the list shows that a machine has left. The client then waits for as long as any request would.
    """

    def __init__(
        self,
        config: ClientConfig,
        on_wait: Callable[[SwarmWait], None],
        on_listing: Callable[[SwarmListing], None] = lambda _: None,
    ) -> None:
        """`on_wait` gets each new state, and `on_listing` each peer list."""
        self._config = config
        self._on_wait = on_wait
        self._on_listing = on_listing
        self._listing = SwarmListing()
        self._missing: SwarmWait | None = None
        """The shortfall of the last peer list. Nodes without TLS have no such list."""
        self._failure: tuple[Reason, str] | None = None
        """Why the last attempt failed, if the peer list has looked complete ever since."""
        self._is_awaited = False
        """Whether a machine has left, and no attempt has given up on it yet."""
        self._changed = asyncio.Event()

    async def open(self, cleanup: AsyncExitStack) -> SwarmClient:
        """Return an open client, which `cleanup` closes. Raises a DsdError that waiting cannot fix."""
        if self._config.insecure_loopback:
            return await self._try_until_open(cleanup)
        self._missing = SwarmWait(Reason.PEERS, "")
        async with in_background(self._follow_swarm()):
            # The first attempt loads the tokenizer while the nodes load their layers.
            while self._missing and self._missing.reason is not Reason.LOADING and not self._is_awaited:
                await self._next_list()
            return await self._try_until_open(cleanup)

    async def _try_until_open(self, cleanup: AsyncExitStack) -> SwarmClient:
        pauses = backoff()
        while True:
            is_absence, began = self._is_awaited, time.monotonic()
            try:
                return await cleanup.enter_async_context(SwarmClient(_with_default(self._config, self._listing)))
            except DsdError as error:
                # One node's refusal may pass: it drains, or serves another model until the right node comes.
                # An absent machine may have the only copy of the tokenizer.
                reason = reason_to_wait(error) or (Reason.PEERS if isinstance(error, Refused) or is_absence else None)
                if reason is None:
                    raise
                self._failure = reason, " ".join(str(error).split())
                self._is_awaited &= not is_absence and is_worth_waiting(time.monotonic() - began)
                self._report()
            await asyncio.sleep(next(pauses))
            while self._missing and not self._is_awaited:
                pauses = backoff()
                await self._next_list()

    async def _next_list(self) -> None:
        self._changed.clear()
        await self._changed.wait()

    async def _follow_swarm(self) -> None:
        """Keep the state up to date. Raises Refused if every seed refuses this client, as with a stale token."""
        async with aclosing(_peer_lists(self._config, lambda: POLL_SECONDS)) as lists:
            async for found in lists:
                if isinstance(found, SwarmListing):
                    self._update(found, what_is_missing([*found.records, *found.incompatible], found.departed))
                elif isinstance(found, Refused) and not (found.is_impostor and _seeds(self._config).code):
                    raise found  # With a join code, mDNS may yet find a node that has moved.
                else:
                    self._update(SwarmListing(), SwarmWait(Reason.PEERS, " ".join(str(found).split())))

    def _update(self, listing: SwarmListing, missing: SwarmWait | None) -> None:
        self._is_awaited |= bool(missing and missing.is_outage and not (self._missing and self._missing.is_outage))
        self._listing, self._missing = listing, missing
        self._on_listing(listing)
        if missing:
            self._failure = None
        self._changed.set()
        self._report()

    def _report(self) -> None:
        default = self._listing.default()
        model = default.names[0][:MAX_NAME_CHARACTERS] if default else None
        reason, message = self._failure or (Reason.LOADING, "the gateway is loading the tokenizer and the drafter")
        state = self._missing or SwarmWait(reason, message, model, self._listing.records)
        self._on_wait(replace(state, holds_requests=self._is_awaited))


def follows_swarm(config: ClientConfig) -> bool:
    """Return whether a gateway with this configuration serves whatever the swarm does. Nodes without TLS list no models."""
    return not (config.model or config.insecure_loopback)


async def open_default(config: ClientConfig, cleanup: AsyncExitStack) -> SwarmClient:
    """Open the client of the default model without waiting for the swarm. `cleanup` closes it. Raises DsdError."""
    SwarmClient(config)  # Invalid options are reported before any peer is asked.
    listing = SwarmListing()
    if follows_swarm(config):
        async with aclosing(_peer_lists(config, lambda: 0.0)) as lists:
            found = await anext(lists)
        if isinstance(found, SwarmListing):  # Otherwise the client explains the failure.
            listing = found
    return await cleanup.enter_async_context(SwarmClient(_with_default(config, listing)))


async def follow_models(config: ClientConfig, picker: ModelPicker, on_update: Callable[[], None]) -> None:
    """Give the picker's router every peer list until cancelled. While no peer answers, it keeps the models that it has."""
    router = picker.router

    def interval() -> float:
        return POLL_SECONDS if router.waiting else SWITCHABLE_POLL_SECONDS if router.listing.order else STEADY_POLL_SECONDS

    async with (
        in_background(picker.run()),
        in_background(router.keep_seconds_open()),
        aclosing(_peer_lists(config, interval, picker.connect)) as lists,
    ):
        async for found in lists:
            if isinstance(found, SwarmListing) and found.records:
                await router.update(found)
                on_update()


def _with_default(config: ClientConfig, listing: SwarmListing) -> ClientConfig:
    """Name the default among several served models, since a client would refuse to choose."""
    return replace(config, model=listing.default()) if follows_swarm(config) and len(listing.served) > 1 else config


def is_public(config: ClientConfig) -> bool:
    """Return whether anyone may add a node to the swarm of this configuration. Raises UsageError for invalid seeds."""
    return not config.insecure_loopback and _seeds(config).anchor is None


def _seeds(config: ClientConfig) -> Seeds:
    return LastSwarm(config.data_path).seeds(config.join)


async def _peer_lists(
    config: ClientConfig, interval: Callable[[], float], on_connect: Callable[[Swarm], None] = lambda _: None
) -> AsyncGenerator[SwarmListing | DsdError, None]:
    """Yield the swarm's peer list every `interval()` seconds, or the reason why there is none."""
    seeds, pauses = _seeds(config), backoff(MAX_REDIAL_SECONDS)
    while True:
        ends = transport(config.data_path, insecure_loopback=False, secret=seeds.secret, invitation=seeds.invitation)
        swarm = Swarm(seeds, ends, LastSwarm(config.data_path))
        on_connect(swarm)
        try:
            while True:
                yield await swarm.roster.follow()
                pauses = backoff(MAX_REDIAL_SECONDS)
                await asyncio.sleep(interval())
        except DsdError as error:
            yield error
        finally:
            await swarm.close()
        await asyncio.sleep(next(pauses))
        with suppress(DsdError):  # A file that has become unreadable must not end a running gateway.
            seeds = _seeds(config)
