"""Describes the models that a request can name, for the lists of all APIs. A description never switches the swarm."""

import asyncio
import hashlib
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import Any

from dsd_client.embeddings.embedder import Embedder
from dsd_client.gateway.models.model_picker import ModelPicker
from dsd_client.gateway.models.model_pool import MAX_LOADED_MODELS
from dsd_client.gateway.models.served_model import ServedModel, advertised_name
from dsd_client.gateway.protocol.errors import NotReady
from dsd_client.processing.fim_tokens import detect_fim_tokens
from dsd_client.processing.output.output_format import detect_reasoning_format
from dsd_core.errors import DsdError, ModelNotFound
from dsd_core.membership.record import ModelIdentity, State
from dsd_core.planning.needs import SwarmModel
from dsd_core.planning.switch.stored import StoredModel
from dsd_core.speculation.sampling.sampling import SamplingParams
from dsd_engine.llama_cpp.embeddings.source import ModelSource
from dsd_engine.loader.embedding_catalogue import DEFAULT_EMBEDDER, named
from dsd_engine.weights.hub.ollama import OLLAMA

DEFAULT_IN_OLLAMA = "all-minilm:latest"
"""Ollama's name for the default embedding model."""
LOAD_SECONDS = 4.0
"""Seconds that the list waits for a model to load. Open WebUI gives up after 10."""


@dataclass(frozen=True, slots=True)
class ModelCard:
    """A model's metadata. None, 0 and "" mean that it is unknown."""

    name: str
    digest: str
    """64 hex digits that identify the model."""
    context_length: int
    max_positions: int
    is_served: bool = True
    """False for a model that lacks layers for now, or is only stored, so that a request waits for a switch."""
    size_bytes: int = 0
    architecture: str = ""
    quantisation: str = ""
    takes_images: bool | None = None
    reasons: bool | None = None
    loaded_at: int = 0
    """A Unix time."""
    infills: bool | None = None
    embeds: bool = False
    hidden_size: int = 0
    num_layers: int = 0
    sampling: SamplingParams | None = None
    """The sampling of a request that sets none."""
    is_second: bool = False
    is_loading: bool = False
    """Whether a model that is not served is being loaded."""


class ModelCards:
    """Describes a gateway's chat and embedding models. `sampling` has its defaults, which override a model's own."""

    def __init__(self, picker: ModelPicker, embedder: Embedder, sampling: Mapping[str, Any]) -> None:
        self._picker = picker
        self._router = picker.router
        self._embedder = embedder
        self._sampling = sampling
        self._abilities: dict[str, tuple[bool, bool, bool]] = {}
        """Whether each model that was described while loaded takes images, reasons and infills. It is kept for stored ones."""

    async def chat_models(self) -> list[ModelCard]:
        """Describe the default model, its aliases, the other served models and the stored ones. Raises NotReady for none."""
        stored = await self._picker.stored()
        others = {name: model for name, model in self._router.others.items() if name not in stored}
        may_load = len(others) < MAX_LOADED_MODELS
        names = () if self._router.waiting and stored else self._router.names
        listed = [self._describe_other(name, model, may_load=may_load) for name, model in others.items()]
        if self._router.waiting:
            served = await asyncio.gather(*listed)
        else:
            own_names = dict.fromkeys(name for name in names if name not in self._router.others)
            default, *rest = await asyncio.gather(self._describe_loaded(self._router.default), *listed)
            served = [*(replace(default, name=name) for name in own_names), *rest]
        served = [replace(card, is_second=self._router.is_second(card.name)) for card in served]
        taken = {card.name for card in served}
        return [*served, *(self._describe_stored(name, model) for name, model in stored.items() if name not in taken)]

    async def embedding_models(self) -> list[ModelCard]:
        """Describe the embedding models. The default is also listed as Ollama names it. No API lists rerankers."""
        cards = await self._describe_embedders()
        listed = {name.removeprefix(OLLAMA): card for name, card in cards.items()}
        listed[DEFAULT_IN_OLLAMA] = cards[DEFAULT_EMBEDDER]
        return [replace(card, name=name) for name, card in listed.items()]

    async def find(self, name: str | None) -> ModelCard:
        """Describe the chat model that `name` means, or else the embedding model. Raises like a request for it."""
        try:
            return await self._find_chat_model(name)
        except (ModelNotFound, NotReady):
            cards = await self._describe_embedders()
            if name and (source := named(name, map(ModelSource, cards))):
                return replace(cards[source.name], name=name)
            raise

    async def _find_chat_model(self, name: str | None) -> ModelCard:
        """Describe the model that `name` means. Raises what a request for it would."""
        if stored := await self._picker.find(name):
            return self._describe_stored(name or advertised_name(stored.model.name), stored)
        model = await self._picker.get(name)
        with model.in_use():
            card = await self._describe_loaded(model)
        return replace(card, name=name) if name and name in self._router.names else card

    async def _describe_loaded(self, model: ServedModel) -> ModelCard:
        target, shape = model.client.target, model.client.target.shape
        context_length, takes_images, output = await asyncio.gather(
            model.client.context_length(), model.takes_images(), asyncio.to_thread(detect_reasoning_format, target.tokenizer)
        )
        fim = await asyncio.to_thread(detect_fim_tokens, target.tokenizer)
        reasons = output.thoughts is not None
        self._abilities[_digest(shape)] = takes_images, reasons, fim is not None
        return ModelCard(
            name=model.name,
            digest=_digest(shape),
            context_length=context_length,
            max_positions=shape.max_positions,
            size_bytes=self._size_of(shape),
            architecture=target.architecture,
            quantisation=shape.quantisation,
            takes_images=takes_images,
            reasons=reasons,
            loaded_at=model.loaded_at,
            infills=fim is not None,
            hidden_size=shape.hidden_size,
            num_layers=shape.num_layers,
            sampling=replace(target.sampling, **self._sampling),
        )

    async def _describe_other(self, name: str, model: SwarmModel, *, may_load: bool) -> ModelCard:
        """Describe a model as its client does, or else as its nodes advertise it. The list never evicts a model."""
        router = self._router
        holders, is_ready = router.listing.holders(model), router.listing.is_ready(model)
        if is_ready and (may_load or router.pool.find(model)):
            with suppress(DsdError, TimeoutError):
                async with asyncio.timeout(LOAD_SECONDS):
                    return replace(await self._describe_loaded(await router.load(model, name)), name=name)
        max_positions = min((record.holding.max_positions for record in holders), default=0)
        capacities = [record.capacity.context_tokens or max_positions for record in holders]
        return ModelCard(
            name=name,
            digest=_digest(model),
            context_length=min([max_positions, *capacities]),
            max_positions=max_positions,
            is_served=is_ready,
            size_bytes=self._size_of(model),
            is_loading=not is_ready and any(record.state is State.JOINING for record in holders),
        )

    def _describe_stored(self, name: str, stored: StoredModel) -> ModelCard:
        described = stored.description
        takes_images, reasons, infills = self._abilities.get(_digest(stored.model), (None, None, None))
        return ModelCard(
            name=name,
            digest=_digest(stored.model),
            context_length=min(stored.context_tokens, described.max_positions),
            max_positions=described.max_positions,
            is_served=False,
            size_bytes=described.model_bytes,
            architecture=described.architecture,
            quantisation=described.quantisation,
            takes_images=takes_images,
            reasons=reasons,
            loaded_at=described.loaded_at,
            infills=infills,
            num_layers=described.num_layers,
        )

    def _size_of(self, model: ModelIdentity) -> int:
        return max((record.placement.model_bytes for record in self._router.listing.holders(model)), default=0)

    async def _describe_embedders(self) -> dict[str, ModelCard]:
        found, loaded = await self._embedder.models(), self._embedder.loaded
        return {
            model.name: ModelCard(
                model.name,
                hashlib.sha256(model.name.encode(errors="replace")).hexdigest(),
                model.context_length,
                model.context_length,
                model.name in loaded,
                model.size_bytes,
                architecture=model.architecture,
                hidden_size=model.width,
                embeds=True,
            )
            for model in found
            if not model.is_reranker
        }


def _digest(model: ModelIdentity) -> str:
    return model.fingerprint or model.manifest_hash
