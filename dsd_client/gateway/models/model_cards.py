"""Describes the models that a request can name, for the lists of all APIs. A description never switches the swarm."""

import asyncio
from contextlib import suppress
from dataclasses import dataclass, replace

from dsd_client.gateway.engine.fim import detect_fim_tokens
from dsd_client.gateway.gateway import Gateway
from dsd_client.gateway.models.model_pool import MAX_LOADED_MODELS
from dsd_client.gateway.models.served_model import ServedModel, advertised_name
from dsd_client.processing.output.output_format import detect_reasoning_format
from dsd_core.errors import DsdError
from dsd_core.membership.record import ModelIdentity, State
from dsd_core.planning.needs import SwarmModel
from dsd_core.planning.switch.stored import StoredModel
from dsd_core.speculation.sampling.sampling import SamplingParams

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


async def list_cards(gateway: Gateway) -> list[ModelCard]:
    """Describe the default model, its aliases, the other served models and the stored ones. Raises NotReady for none."""
    stored = await gateway.picker.stored()
    others = {name: model for name, model in gateway.router.others.items() if name not in stored}
    names = () if gateway.waiting and stored else gateway.models
    listed = [_describe_other(gateway, name, model, may_load=len(others) < MAX_LOADED_MODELS) for name, model in others.items()]
    if gateway.waiting:
        served = await asyncio.gather(*listed)
    else:
        own_names = dict.fromkeys(name for name in names if name not in gateway.router.others)
        default, *rest = await asyncio.gather(_describe_loaded(gateway, gateway.router.default), *listed)
        served = [*(replace(default, name=name) for name in own_names), *rest]
    served = [replace(card, is_second=gateway.router.is_second(card.name)) for card in served]
    taken = {card.name for card in served}
    return [*served, *(_describe_stored(gateway, name, model) for name, model in stored.items() if name not in taken)]


async def find_card(gateway: Gateway, name: str | None) -> ModelCard:
    """Describe the model that `name` means. Raises what a request for it would."""
    if stored := await gateway.picker.find(name):
        return _describe_stored(gateway, name or advertised_name(stored.model.name), stored)
    async with gateway.using(name) as model:
        card = await _describe_loaded(gateway, model)
    return replace(card, name=name) if name and name in gateway.models else card


async def _describe_loaded(gateway: Gateway, model: ServedModel) -> ModelCard:
    target, shape = model.client.target, model.client.target.shape
    context_length, takes_images, output = await asyncio.gather(
        model.client.context_length(), model.takes_images(), asyncio.to_thread(detect_reasoning_format, target.tokenizer)
    )
    fim = await asyncio.to_thread(detect_fim_tokens, target.tokenizer)
    gateway.abilities[_digest(shape)] = abilities = takes_images, output.thoughts is not None, fim is not None
    return ModelCard(
        name=model.name,
        digest=_digest(shape),
        context_length=context_length,
        max_positions=shape.max_positions,
        size_bytes=_size_of(gateway, shape),
        architecture=target.architecture,
        quantisation=shape.quantisation,
        takes_images=abilities[0],
        reasons=abilities[1],
        loaded_at=model.loaded_at,
        infills=abilities[2],
        hidden_size=shape.hidden_size,
        num_layers=shape.num_layers,
        sampling=replace(target.sampling, **gateway.config.sampling),
    )


async def _describe_other(gateway: Gateway, name: str, model: SwarmModel, *, may_load: bool) -> ModelCard:
    """Describe a model as its client does, or else as its nodes advertise it. The list never evicts a model."""
    router = gateway.router
    holders, is_ready = router.listing.holders(model), router.listing.is_ready(model)
    if is_ready and (may_load or router.pool.find(model)):
        with suppress(DsdError, TimeoutError):
            async with asyncio.timeout(LOAD_SECONDS):
                return replace(await _describe_loaded(gateway, await router.load(model, name)), name=name)
    max_positions = min((record.holding.max_positions for record in holders), default=0)
    capacities = [record.capacity.context_tokens or max_positions for record in holders]
    return ModelCard(
        name=name,
        digest=_digest(model),
        context_length=min([max_positions, *capacities]),
        max_positions=max_positions,
        is_served=is_ready,
        size_bytes=_size_of(gateway, model),
        is_loading=not is_ready and any(record.state is State.JOINING for record in holders),
    )


def _describe_stored(gateway: Gateway, name: str, stored: StoredModel) -> ModelCard:
    described = stored.description
    takes_images, reasons, infills = gateway.abilities.get(_digest(stored.model), (None, None, None))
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


def _size_of(gateway: Gateway, model: ModelIdentity) -> int:
    return max((record.placement.model_bytes for record in gateway.router.listing.holders(model)), default=0)


def _digest(model: ModelIdentity) -> str:
    return model.fingerprint or model.manifest_hash
