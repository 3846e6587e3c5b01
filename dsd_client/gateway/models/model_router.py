"""Maps a request's `model` to one of the swarm's models, and moves the default model when the swarm switches."""

import asyncio
import logging
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import Any

from dsd_client.gateway.config import MAX_ADMITTED
from dsd_client.gateway.models.model_pool import ModelPool
from dsd_client.gateway.models.served_model import ServedModel, advertised_name, is_name_of
from dsd_client.gateway.protocol.errors import NotReady
from dsd_client.swarm.config import ClientConfig
from dsd_client.swarm.peers.swarm_listing import SwarmListing
from dsd_core.errors import DsdError, ModelNotFound
from dsd_core.membership.record import PeerRecord, is_same_model
from dsd_core.planning.needs import SwarmModel
from dsd_core.reporting.other_models import OtherModel
from dsd_core.reporting.swarm_wait import SwarmWait, wait_for
from dsd_core.waiting import Reason, reason_to_wait

log = logging.getLogger(__name__)

MAX_LISTED_MODELS = 32
"""The most models that are offered, the most widespread first. Strangers in a public swarm may advertise very many."""
MAX_WAITING = MAX_ADMITTED
"""The most requests that wait for a switch, or for the first model: as many as a gateway with the default limits admits."""
SWITCH_SECONDS = 300.0
"""Seconds that a request waits while the nodes load the next model. Most clients give up after 600."""
NOTICE_SECONDS = 2.5
"""Seconds within which a switch that made a request fail shows in the peer list: some gossip, and one poll."""
ABSENCE_SECONDS = 30.0
"""Seconds for which a loaded model may be missing from the peer list. A busy or restarting node drops out of it briefly."""
REOPEN_SECONDS = 1.0
"""The least pause between two looks at the second models, since opening one may call the hub."""


class ModelRouter:
    """The gateway's models. It has only the default model unless `update` gets the swarm's peer lists."""

    def __init__(self, aliases: Sequence[str], config: ClientConfig, on_retire: Callable[[ServedModel], None]) -> None:
        """`aliases` are further names of the default model, and `config` configures further clients."""
        self._aliases = aliases
        self._on_retire = on_retire
        self.pool = ModelPool(config)
        self.listing = SwarmListing()
        self._wait = SwarmWait(Reason.PEERS, "no node of the swarm has answered yet")
        """Why there is no default model, while there is none."""
        self._next: SwarmModel | None = None
        """The model that becomes the default as soon as it is ready."""
        self._is_switching = False
        """Whether there is no default model, and the next one is on its way."""
        self.second_tokenizers: dict[str, Any] = {}
        """The tokenizer of each second model that has been loaded, by name. It tells what an absent one could do."""
        self._changed = asyncio.Event()
        self._waiting = 0
        self._has_opened = False
        self.keeps_default = bool(config.model)
        """Whether the default model was named, and so stays whatever the swarm switches to."""

    # -- the default model -------------------------------------------------------------------------------------------

    @property
    def waiting(self) -> SwarmWait | None:
        """Why there is no default model, or None if there is one."""
        return None if self.pool.default else self._wait

    @property
    def is_switching(self) -> bool:
        return self._is_switching

    @property
    def absence(self) -> str | None:
        """The reason why requests wait, if the gateway has started during a machine's absence and has no model yet."""
        return self._wait.message if self.waiting and self._wait.holds_requests else None

    @property
    def default(self) -> ServedModel:
        """The model of a request that names none. Raises NotReady."""
        if self.pool.default is None:
            raise NotReady(f"the swarm is not ready: {self._wait.message}")
        return self.pool.default

    @property
    def records(self) -> Sequence[PeerRecord]:
        """The swarm's target nodes as last listed, if the gateway follows the swarm or waits for it."""
        return (self._has_opened and self.listing.records) or self._wait.records

    def open(self, model: ServedModel) -> None:
        """Make `model` the first default."""
        self.pool.add(model)
        self.pool.default, self._has_opened = model, True
        self._notify()

    def wait(self, state: SwarmWait) -> None:
        """Record why there is no default model."""
        self._wait, self.pool.default = state, None
        self._notify()

    def preview(self, listing: SwarmListing) -> None:
        """Take a peer list from before the first default model. Its second models answer meanwhile."""
        self.listing = replace(listing, order=None)

    def stop(self) -> None:
        """End the wait of all requests."""
        self._is_switching, self._wait = False, replace(self._wait, holds_requests=False)
        self._notify()

    # -- names -------------------------------------------------------------------------------------------------------

    @property
    def others(self) -> dict[str, SwarmModel]:
        """The served models other than the default, by their names in the API."""
        default, others = self.pool.default, {}
        taken = {*self._aliases, *(model.name for model in self.pool.loaded)}
        served = self.listing.served if self._has_opened else []
        for model in [*served, *self.listing.seconds][:MAX_LISTED_MODELS]:
            if loaded := self.pool.find(model):
                name = loaded.name
            elif (name := advertised_name(model.names[0])) in taken:  # Two files may have one name.
                name = f"{name}@{(model.fingerprint or model.manifest_hash)[:8]}"
            taken.add(name)
            if loaded is None or loaded is not default:
                others[name] = model
        return others

    @property
    def names(self) -> tuple[str, ...]:
        """The default model's name, its aliases, and the names of the other models. Raises NotReady if there is no model."""
        if self.pool.default is None and self.others:
            return tuple(self.others)
        return tuple(dict.fromkeys((self.default.name, *self._aliases, *self.others)))

    def resolve(self, name: str | None) -> ServedModel | tuple[SwarmModel, str] | None:
        """Return the loaded model that `name` means, a model to load with its listed name, or None for the default.

        A blank name, as editors' placeholders are, means the default. Raises ModelNotFound or NotReady.
        """
        default = self.pool.default
        if not name or self._means_default(name):
            return None
        if (second := self.second_called(name)) and second.problem and not self.is_served(name):
            raise absence_of(second)
        others = self.others
        if listed := _listed_name(name, others):
            is_next = default is None and self._next is not None and is_same_model(others[listed], self._next)
            return None if is_next else self.pool.find(others[listed]) or (others[listed], listed)
        if loaded := next((model for model in self.pool.loaded if model.is_called(name)), None):
            return loaded  # It lacks layers for now, which is a 503 and not a 404.
        if default is None:
            return None  # It may be the name of the default that is on its way. `get` asks again once there is one.
        choices = " or ".join(map(repr, self.names))
        raise ModelNotFound("there is no such model here", f"name {choices}, or none for the default")

    def is_served(self, name: str) -> bool:
        """Return whether `name` means the default model, or another that takes requests now."""
        if self._means_default(name):
            return True
        others = self.others
        return (listed := _listed_name(name, others)) is not None and self.listing.is_ready(others[listed])

    def is_second(self, listed_name: str) -> bool:
        return self.others.get(listed_name) in self.listing.seconds

    def second_called(self, name: str) -> OtherModel | None:
        """Return the model of a `dsd up --also` that `name` means, even if it is not loaded now."""
        return next((model for model in self.listing.kept if is_name_of(name, model.name)), None)

    def _means_default(self, name: str) -> bool:
        default = self.pool.default
        is_alias = any(is_name_of(name, alias) for alias in self._aliases)
        is_own = default is not None and default.is_called(name)
        return not name.strip() or ((is_alias or is_own) and name.removesuffix(":latest") not in self.others)

    async def get(self, name: str | None) -> ServedModel:
        """Return the model that `name` means, once it is loaded. Raises like `resolve` and `ModelPool.load`."""
        if (self._is_switching or self.absence) and self.resolve(name) is None and self._waiting < MAX_WAITING:
            self._waiting += 1
            try:
                await self._until(lambda: not self.absence, None)  # The client's opening has the deadline.
                await self._until(lambda: not self._is_switching, SWITCH_SECONDS)
            finally:
                self._waiting -= 1
        found = self.resolve(name) or self.default
        return found if isinstance(found, ServedModel) else await self.load(*found)

    async def load(self, model: SwarmModel, name: str) -> ServedModel:
        loaded = await self.pool.load(model, name, self.listing.holders(model))
        if model in self.listing.seconds:
            known = self.second_tokenizers | dict.fromkeys(model.names, loaded.client.target.tokenizer)
            self.second_tokenizers = {kept.name: known[kept.name] for kept in self.listing.kept if kept.name in known}
        return loaded

    async def was_replaced(self, model: ServedModel) -> bool:
        """Return whether a request that the swarm has failed deserves another attempt, because its model is gone."""

        def is_gone() -> bool:
            is_left = model is not self.pool.default and not self.listing.is_ready(model.client.target.shape)
            return model.is_retired or (self.listing.order is not None and is_left)

        if self.listing.order is not None:
            await self._until(is_gone, NOTICE_SECONDS)
        return is_gone()

    async def _until(self, condition: Callable[[], bool], seconds: float | None) -> None:
        with suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                while not condition():
                    await self._changed.wait()

    def _notify(self) -> None:
        self._changed.set()
        self._changed = asyncio.Event()

    # -- following the swarm -----------------------------------------------------------------------------------------

    async def update(self, listing: SwarmListing) -> None:
        """Follow a new peer list: change the default model if the swarm has, and unload the models that are gone."""
        self.listing = listing
        gone = []
        for model in self.pool.loaded:
            if listing.held(model.client.target.shape):
                model.held_at = time.monotonic()
            elif time.monotonic() - model.held_at > ABSENCE_SECONDS or self._has_ended(model):
                gone.append(model)
        if self.keeps_default:
            self._next = None
        elif default := self.pool.default:
            self._next = listing.successor(default.client.target.shape) if listing.order or default in gone else None
            if self._next is not None and not listing.is_ready(default.client.target.shape):
                self._leave(default)
        elif self._next is not None:
            self._next = listing.successor(self._next) or listing.held(self._next) or self._next
        if self._next is not None:
            await self._adopt(self._next)
        for model in gone:
            if model is not self.pool.default:
                self._retire(model)
        self._notify()
        await self.pool.close_unused()

    def _has_ended(self, model: ServedModel) -> bool:
        """Return whether `model` was a second model, and `--also=` has ended it."""
        return model.is_second and self.second_called(model.client.target.name) is None

    async def keep_seconds_open(self) -> None:
        """Open the clients of the second models as they come, so that no keystroke waits for that. Runs until cancelled."""
        while True:
            changed = self._changed
            for name, model in self.others.items():
                if model in self.listing.seconds and self.listing.is_ready(model) and not self.pool.is_full:
                    with suppress(DsdError):  # A request for the model reports it.
                        await self.load(model, name)
            await changed.wait()
            await asyncio.sleep(REOPEN_SECONDS)

    def _leave(self, default: ServedModel) -> None:
        """Give up a default model that the swarm no longer serves. New requests wait for the next one."""
        self.wait(SwarmWait(Reason.LOADING, "the swarm is switching to another model"))
        self._is_switching = True
        self._retire(default)

    def _retire(self, model: ServedModel) -> None:
        model.is_retired = True
        self._on_retire(model)

    async def _adopt(self, wanted: SwarmModel) -> None:
        """Make `wanted` the default if it is ready, or else record what it lacks."""
        if missing := wait_for(wanted, self.listing.records):
            self._wait = missing
            return
        name = next((name for name, model in self.others.items() if is_same_model(model, wanted)), None)
        name = name or advertised_name(wanted.names[0])
        try:
            self.pool.default = await self.load(wanted, name)
        except DsdError as error:
            reason, message = reason_to_wait(error), " ".join(str(error).split())
            if self.pool.default and message != self._wait.message:  # Without a default, the wait is reported anyway.
                log.warning("the default stays %s: %s", self.pool.default.name, message)
            self._wait = SwarmWait(reason or Reason.PEERS, message, name, self.listing.records)
            self._is_switching &= reason is not None
        else:
            self._next, self._is_switching = None, False


def absence_of(second: OtherModel) -> NotReady:
    return NotReady(f"{advertised_name(second.name)!r} is not ready: {second.problem}")


def _listed_name(name: str, models: Mapping[str, SwarmModel]) -> str | None:
    """Return the key of the model that a request's `name` means, if any."""
    called = (listed for listed, model in models.items() if any(is_name_of(name, own) for own in (listed, *model.names)))
    return untagged if (untagged := name.removesuffix(":latest")) in models else next(called, None)
