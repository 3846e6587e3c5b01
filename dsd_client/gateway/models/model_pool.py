"""Keeps a bounded number of models loaded. Each costs the gateway a tokenizer, a drafter and perhaps an image encoder.

A model's client stays open while it has requests.
"""

import asyncio
import logging
import time
from collections.abc import Sequence
from contextlib import AsyncExitStack
from dataclasses import replace

from dsd_client.gateway.models.served_model import ServedModel, advertised_name
from dsd_client.processing.target_model import TargetModel
from dsd_client.swarm.client import SwarmClient
from dsd_client.swarm.config import ClientConfig
from dsd_client.swarm.peers.model_choice import open_served
from dsd_client.swarm.peers.swarm import Swarm
from dsd_core.errors import ErrorText, NoPeers, OutOfCapacity, PeerLost, TimedOut, UsageError, VocabularyMismatch
from dsd_core.membership.record import ModelIdentity, PeerRecord, is_same_model
from dsd_core.network.joining.last_swarm import LastSwarm
from dsd_core.planning.needs import SwarmModel, ordered_model
from dsd_core.planning.switch.stored import StoredModel
from dsd_core.system.tasks import cancel_all
from dsd_engine.model.interface import Model

log = logging.getLogger(__name__)

MAX_LOADED_MODELS = 4
"""The most models that take requests, the default among them. The least recently used idle one is evicted for another."""
IDLE_SECONDS = 600.0
"""Seconds without a request after which a model other than the default is unloaded."""
FAILURE_SECONDS = 3.0
"""Seconds for which a failed load is reported again instead of repeated, since a load may call the hub."""
MAX_EXTRA_SEEDS = 4
"""The number of a model's nodes through which its client joins if no seed peer answers."""


class StoredClient(SwarmClient):
    """The client of a model that is only stored. It tokenizes and validates requests, and needs no pipeline."""

    def __init__(self, stored: StoredModel, config: ClientConfig) -> None:
        super().__init__(replace(config, drafter="none", audit=None, keep=False))
        self.stored = stored

    async def context_length(self) -> int:
        return self.stored.context_tokens

    async def _open_model(self, swarm: Swarm) -> Model:
        await swarm.roster.served_models(wait=False)  # Peers may have to send the header.
        return await open_served(ordered_model(self.stored.model), swarm, self.stored.model.weights_root)

    async def _first_context_length(self, swarm: Swarm, target: TargetModel) -> int:
        return self.stored.context_tokens


class ModelPool:
    """Opens a client for each model on demand, and closes it once it is retired and idle."""

    def __init__(self, config: ClientConfig) -> None:
        self._config = config
        self._open: list[ServedModel] = []
        self._loads: dict[tuple[str, str], asyncio.Task[ServedModel]] = {}
        """The running and the recently failed loads, by the model's hashes."""
        self._first: ModelIdentity | None = None
        """The model that the gateway started with, which a named projector belongs to."""
        self.default: ServedModel | None = None
        """The model that is never evicted."""
        self._opening_stored = asyncio.Lock()

    @property
    def loaded(self) -> list[ServedModel]:
        return [model for model in self._open if not model.is_retired and not isinstance(model.client, StoredClient)]

    @property
    def is_full(self) -> bool:
        """Whether loading another model would evict one."""
        return len(self.loaded) + sum(not task.done() for task in self._loads.values()) >= MAX_LOADED_MODELS

    def add(self, model: ServedModel) -> None:
        if not model.is_second:
            self._first = self._first or model.client.target.shape
        for other in self._open:
            other.is_retired |= isinstance(other.client, StoredClient)
        self._open.append(model)

    def find(self, wanted: ModelIdentity) -> ServedModel | None:
        return next((model for model in self.loaded if is_same_model(model.client.target.shape, wanted)), None)

    async def load(self, wanted: SwarmModel, name: str, holders: Sequence[PeerRecord]) -> ServedModel:
        """Return the model of the nodes `holders`, loaded under `name`. Raises OutOfCapacity, or what a client raises."""
        if found := self.find(wanted):
            return found
        key = wanted.manifest_hash, wanted.fingerprint
        if key not in self._loads:
            self._evict_if_full()
            self._loads[key] = asyncio.create_task(self._load(wanted, name, holders))
            self._loads[key].add_done_callback(lambda task: self._on_load_ended(key, task))
        return await asyncio.shield(self._loads[key])  # Other requests may wait for the same load.

    async def load_stored(self, stored: StoredModel) -> ServedModel:
        """Return a model that can only read requests. The latest one stays open until any other is loaded."""
        async with self._opening_stored:
            for model in self._open:
                if isinstance(model.client, StoredClient) and model.client.stored == stored and not model.is_retired:
                    return model
            cleanup = AsyncExitStack()
            client = await cleanup.enter_async_context(StoredClient(stored, self._config_for(ordered_model(stored.model))))
            self.add(model := ServedModel(client, advertised_name(stored.model.name), cleanup))
            return model

    def _config_for(self, wanted: SwarmModel) -> ClientConfig:
        is_first = self._first is not None and is_same_model(self._first, wanted)
        mmproj = self._config.mmproj if is_first or self._config.mmproj == "none" else None
        return replace(self._config, model=wanted, mmproj=mmproj)

    def _on_load_ended(self, key: tuple[str, str], task: asyncio.Task[ServedModel]) -> None:
        if task.cancelled() or task.exception() is None:
            del self._loads[key]
        else:
            asyncio.get_running_loop().call_later(FAILURE_SECONDS, self._loads.pop, key)

    def _evict_if_full(self) -> None:
        """Retire the least recently used idle model. Second models go last, but must not keep out the swarm's next model."""
        if not self.is_full:
            return
        idle = [model for model in self.loaded if not model.requests and model is not self.default]
        if not idle:
            message = ErrorText(f"the gateway is using {MAX_LOADED_MODELS} other models, which is its limit", "try again later")
            raise OutOfCapacity(message, retry_after=FAILURE_SECONDS)
        min(idle, key=lambda model: (model.is_second, model.used_at)).is_retired = True

    async def _load(self, wanted: SwarmModel, name: str, holders: Sequence[PeerRecord]) -> ServedModel:
        await self.close_unused()
        cleanup, config = AsyncExitStack(), self._config_for(wanted)
        is_second = bool(holders) and all(record.is_second for record in holders)
        if is_second and config.drafter != "none":  # A draft model would be no faster, and has no memory reserved.
            config = replace(config, drafter="recall")
        try:
            client = await _open_client(config, cleanup)
        except (NoPeers, PeerLost, TimedOut):  # The seed peers that the gateway was started with may be gone by now.
            known = [(record.addresses[0], record.peer) for record in holders[:MAX_EXTRA_SEEDS]]
            token = LastSwarm(config.data_path).seeds(config.join).token(known)
            client = await _open_client(replace(config, join=[token.encode()]), cleanup)
        model = ServedModel(client, name, cleanup)
        model.is_second = is_second
        self.add(model)
        return model

    async def close_unused(self) -> None:
        """Close the models without requests that are retired, or have been idle for IDLE_SECONDS."""
        for model in self._open:
            stays_open = model is self.default or model.is_second
            if not stays_open and not model.requests and time.monotonic() - model.used_at > IDLE_SECONDS:
                model.is_retired = True
        while model_to_close := next((model for model in self._open if model.is_retired and not model.requests), None):
            self._open.remove(model_to_close)
            await model_to_close.close()

    async def close(self) -> None:
        await cancel_all(list(self._loads.values()))
        while self._open:
            await self._open.pop().close()


async def _open_client(config: ClientConfig, cleanup: AsyncExitStack) -> SwarmClient:
    """Open a client. A named drafter or draft cache that does not match its model gives way to the default drafter."""
    try:
        return await cleanup.enter_async_context(SwarmClient(config))
    except (VocabularyMismatch, UsageError) as error:
        if config.drafter is None:
            raise
        log.info("%s; this model gets the default drafter", error.cause)
    return await cleanup.enter_async_context(SwarmClient(replace(config, drafter=None)))
