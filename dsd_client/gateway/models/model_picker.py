"""Lists the models that a private swarm has stored, and has its founder switch to one that the owner's request names."""

import asyncio
import math
import socket
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field, replace

from dsd_client.gateway.models.model_router import ABSENCE_SECONDS, MAX_WAITING, ModelRouter
from dsd_client.gateway.models.served_model import ServedModel, advertised_name, is_name_of
from dsd_client.gateway.models.switch_consent import has_consent, owners_app
from dsd_client.gateway.protocol.errors import NotReady
from dsd_client.swarm.peers.swarm import Swarm
from dsd_client.swarm.peers.swarm_listing import SwarmListing
from dsd_client.swarm.peers.switch_calls import FOUNDER_IS_AWAY, Inventory, report_demand, take_inventory
from dsd_core.errors import DsdError, ErrorText, ModelNotFound, OutOfCapacity, PeerLost, Refused, TimedOut
from dsd_core.membership.orders import OrderedModel
from dsd_core.membership.record import ModelIdentity, PeerRecord, is_same_model
from dsd_core.planning.switch.stored import StoredModel

REPORT_SECONDS = 0.5
"""The interval at which the founder hears of the demand. It forgets a report after 3 s."""
POLL_SECONDS = 0.1
INVENTORY_SECONDS = 1.0
"""Seconds for which the nodes' lists are reused, so that a burst of requests asks each node once."""
BACKGROUND_INVENTORY_SECONDS = 10.0
"""Seconds for which the nodes' lists are reused for the page, which polls."""
ANSWER_SECONDS = 15.0
"""How long requests wait for a node that does not answer. Loading its layers may keep it busy for a while."""
WAIT_SECONDS = 540.0
"""How long a request waits for its model's turn and for the switch. Most clients give up after 600."""
ONLY_OWNER = ErrorText("only the owner may switch the swarm", "name a listed model, or none for the default")


@dataclass(slots=True)
class _Wait:
    """The requests that wait for one model."""

    apps: list[str | None] = field(default_factory=list)
    """The `owners_app` of each. Another's request waits only for a switch that is under way, and is no demand."""
    error: DsdError | None = None


class ModelPicker:
    """Wraps the router, and adds the stored models. It does nothing unless `run` is going, and the swarm is private."""

    def __init__(self, router: ModelRouter) -> None:
        self.router = router
        self._swarm: Swarm | None = None
        self._inventory, self._inventory_at = Inventory(), -math.inf
        self._inventory_lock = asyncio.Lock()
        self._is_watched = False
        self._nodes: dict[str, tuple[PeerRecord, float]] = {}
        """The record of each recently listed node, and when it was last listed."""
        self._waits: dict[OrderedModel, _Wait] = {}
        self._running = 0
        """The requests that the default model is answering."""
        self._was_used = False
        """Whether one has begun since the last report."""

    def connect(self, swarm: Swarm) -> None:
        """Call the nodes over the connection by which the router's peer lists arrive."""
        self._swarm = swarm

    # -- the list ----------------------------------------------------------------------------------------------------

    async def stored(self) -> dict[str, StoredModel]:
        """Return the models that are not served, and that the running request can switch to, by their names in the API."""
        return self._offered(await self._fresh_inventory())

    def last_stored(self) -> dict[str, StoredModel]:
        """Return the result of `stored` at once, as it was some seconds ago."""
        self._is_watched = True
        return self._offered(self._inventory)

    async def find(self, name: str | None) -> StoredModel | None:
        """Return the stored model that a request for `name` would switch to, or None if the router decides.

        Raises ModelNotFound if the model is stored, but a request cannot have it, and NotReady if that depends on a
        node which has not answered.
        """
        router = self.router
        if not name or not self._may_switch or router.is_served(name) or router.second_called(name):
            return None
        inventory = await self._fresh_inventory()
        named = self._named(inventory).items()
        called = (each for _, each in named if is_name_of(name, _full_name(each)) or is_name_of(name, each.model.name))
        stored = dict(named).get(name.removesuffix(":latest")) or next(called, None)
        if stored is None and not inventory.is_final and not inventory.models:
            raise NotReady("the founder does not say which models are stored", "try again, or see `dsd status`")
        if stored is None:
            return None
        if self._is_ordered(stored.model):
            return stored
        if router.listing.is_kept(stored.model):
            cause = f"{name!r} is kept loaded under another name, so no request switches to it"
            raise ModelNotFound(cause, "use the name that /v1/models lists")
        if refusal := _refusal(inventory):
            raise ModelNotFound(f"{name!r} is stored but not served, and {refusal}")
        if stored.missing_layers:
            missing = f"{stored.missing_layers} of its {stored.description.num_layers} layers"
            cause = f"{name!r} is only partly stored: the machines that are on lack {missing}, or the memory for them"
            advice = "a request never downloads, so start the machine that has them, or run `dsd use` on the founder"
            raise (ModelNotFound if inventory.is_final else NotReady)(cause, advice)
        return stored

    @property
    def _may_switch(self) -> bool:
        return self.router.listing.is_private and not self.router.keeps_default

    def _offered(self, inventory: Inventory) -> dict[str, StoredModel]:
        listing, default = self.router.listing, self.router.pool.default

        def is_served(model: OrderedModel) -> bool:
            is_second = listing.is_kept(model) or self.router.second_called(model.name) is not None
            is_default = default is not None and is_same_model(default.client.target.shape, model)
            return listing.is_ready(model) or is_default or is_second

        named = {} if _refusal(inventory) else self._named(inventory)
        return {name: each for name, each in named.items() if not each.missing_layers and not is_served(each.model)}

    def _named(self, inventory: Inventory) -> dict[str, StoredModel]:
        """Name the stored models. Of two with one name, the one that was served earlier also gets its hash."""
        named: dict[str, StoredModel] = {}
        for stored in inventory.models:
            name = advertised_name(stored.model.name)
            named[_full_name(stored) if name in named else name] = stored
        return named

    async def _fresh_inventory(self, seconds: float = INVENTORY_SECONDS) -> Inventory:
        async with self._inventory_lock:
            if self._swarm and self._may_switch and time.monotonic() >= self._inventory_at + seconds:
                self._inventory = await take_inventory(self._swarm, self._recent_listing())
                self._inventory_at = time.monotonic()
        return self._inventory

    def _recent_listing(self) -> SwarmListing:
        """Return the peer list with the nodes that have just dropped out of it. A busy one still answers calls."""
        listing, now = self.router.listing, time.monotonic()
        absent = {peer: (record, at) for peer, (record, at) in self._nodes.items() if now < at + ABSENCE_SECONDS}
        self._nodes = absent | {record.peer: (record, now) for record in listing.records} if listing.order else {}
        return replace(listing, records=tuple(record for record, _ in self._nodes.values()))

    # -- requests ----------------------------------------------------------------------------------------------------

    async def get(self, name: str | None) -> ServedModel:
        """Return the model that `name` means, after a switch if it needs one. Raises DsdError, like the router too."""
        if stored := await self._find_patiently(name):
            if not has_consent.get() and not self._is_ordered(stored.model):
                raise ModelNotFound(f"{name!r} is no longer served", "choose another model, or try again to confirm a switch")
            return await self._switch_to(stored.model)
        try:
            return await self.router.get(name)
        except ModelNotFound as error:
            if self.router.is_served(name or ""):
                raise
            if self._inventory.refusal == FOUNDER_IS_AWAY:  # Without it, nobody knows which models are stored.
                raise type(error)(f"{error}. If it is a stored one: {FOUNDER_IS_AWAY}") from None
            if not (offered := self._offered(self._inventory)):
                raise
            raise type(error)(f"{error}. A request can also switch to {' or '.join(map(repr, offered))}") from None

    async def unserved(self, name: str | None) -> ServedModel | None:
        """Return the model that `get` would switch to, for reading a request only, or None if there is no such model."""
        if (stored := await self._find_patiently(name)) and not self._is_ordered(stored.model):
            with suppress(DsdError):  # Peers may offer its tokenizer only once they serve it.
                return await self.router.pool.load_stored(stored)
        return None

    @contextmanager
    def answering(self, model: ServedModel) -> Iterator[None]:
        """Count a request towards the turn of the default model, if it is for that."""
        is_default = model is self.router.pool.default
        self._running += is_default
        self._was_used |= is_default
        try:
            yield
        finally:
            self._running -= is_default

    def stop(self) -> None:
        """End the wait of all requests."""
        for wait in self._waits.values():
            wait.error = PeerLost("the gateway was told to stop", "ask again when it is back")

    async def _find_patiently(self, name: str | None) -> StoredModel | None:
        give_up_at = time.monotonic() + ANSWER_SECONDS
        while time.monotonic() < give_up_at:
            with suppress(NotReady):
                return await self.find(name)
            await asyncio.sleep(INVENTORY_SECONDS)
        return await self.find(name)

    async def _switch_to(self, model: OrderedModel) -> ServedModel:
        name = advertised_name(model.name)
        if sum(len(wait.apps) for wait in self._waits.values()) >= MAX_WAITING:
            raise OutOfCapacity(f"{MAX_WAITING} requests wait for another model already", "try again later", retry_after=10.0)
        wait, give_up_at = self._waits.setdefault(model, _Wait()), time.monotonic() + WAIT_SECONDS
        app = owners_app.get()
        wait.apps.append(app)
        try:
            while (served := self._ready(model)) is None:
                if wait.error:
                    raise wait.error
                if app is None and not self._is_ordered(model):
                    raise ModelNotFound(f"{name!r} is no longer served, and {ONLY_OWNER}")
                if time.monotonic() > give_up_at:
                    raise TimedOut(f"the swarm has not switched to {name!r} in {WAIT_SECONDS:.0f} s", "see `dsd status`")
                await asyncio.sleep(POLL_SECONDS)
            return served
        finally:
            wait.apps.remove(app)
            if not wait.apps:
                del self._waits[model]

    def _ready(self, model: OrderedModel) -> ServedModel | None:
        """Return `model` if it has become the default. Raises NotReady if the nodes have it, and the gateway cannot."""
        if not self._is_ordered(model) or self.router.is_switching:
            return None
        default = self.router.default
        return default if is_same_model(default.client.target.shape, model) else None

    def _is_ordered(self, model: ModelIdentity) -> bool:
        order = self.router.listing.order
        return order is not None and is_same_model(order.current, model)

    # -- the founder -------------------------------------------------------------------------------------------------

    async def run(self) -> None:
        """Report the demand for as long as there is any. Runs until cancelled."""
        answered_at = time.monotonic()
        while True:
            await asyncio.sleep(REPORT_SECONDS)
            waits = {model: wait for model, wait in self._waits.items() if any(wait.apps)}
            try:
                await self._report(waits)
                answered_at = time.monotonic()
            except DsdError as error:
                if not waits:
                    answered_at = time.monotonic()
                elif isinstance(error, Refused) or time.monotonic() > answered_at + ANSWER_SECONDS:
                    for model, wait in waits.items():
                        if not self._is_ordered(model):  # Otherwise the nodes need the founder no more.
                            wait.error = error
            if self._is_watched and not waits:
                self._is_watched = False
                await self._fresh_inventory(BACKGROUND_INVENTORY_SECONDS)

    async def _report(self, waits: dict[OrderedModel, _Wait]) -> None:
        listing, default = self._recent_listing(), self.router.pool.default
        is_used, self._was_used = self._was_used or self._running > 0, False
        if self._swarm is None or listing.order is None or listing.order.is_public:
            return
        # The last requests of a model that is being replaced must not ask for it again.
        in_use = [listing.order.current] if is_used and default and self._is_ordered(default.client.target.shape) else []
        if waits or in_use:
            askers = [_asker(wait) for wait in waits.values()]
            refusals = await report_demand(self._swarm, listing, [*waits, *in_use], askers)
            for (model, wait), refusal in zip(waits.items(), refusals, strict=False):
                if refusal:
                    wait.error = Refused(f"the swarm cannot switch to {advertised_name(model.name)!r}: {refusal}")


def _refusal(inventory: Inventory) -> str:
    """Return why the running request cannot switch the swarm, or ""."""
    return inventory.refusal if owners_app.get() else ONLY_OWNER


def _asker(wait: _Wait) -> str:
    """Name the app that has waited longest, and its gateway's machine."""
    return f"{next(filter(None, wait.apps))} on {socket.gethostname().partition('.')[0]}"


def _full_name(stored: StoredModel) -> str:
    """Return the name that tells a model from all others, in the form that the router gives to served ones."""
    return f"{advertised_name(stored.model.name)}@{(stored.model.fingerprint or stored.model.manifest_hash)[:8]}"
