"""The entries of /v1/models, with each fact under every name that clients look for."""

import asyncio
from contextlib import suppress

from dsd_client.gateway.gateway import Gateway
from dsd_client.gateway.models.model_pool import MAX_LOADED_MODELS
from dsd_client.gateway.models.served_model import ServedModel
from dsd_client.gateway.openai.schemas import Model
from dsd_core.errors import DsdError
from dsd_core.pipelines.needs import SwarmModel

LOAD_SECONDS = 4.0
"""Seconds that the list waits for a model to load. Open WebUI gives up after 10."""


async def list_models(gateway: Gateway) -> list[Model]:
    """Describe the default model, its aliases and the other models. Raises NotReady if there is none."""
    names, others = gateway.models, gateway.router.others
    listed = [_describe_other(gateway, name, model, may_load=len(others) < MAX_LOADED_MODELS) for name, model in others.items()]
    if gateway.waiting:
        return await asyncio.gather(*listed)
    default, *rest = await asyncio.gather(describe_model(gateway.router.default, gateway.model), *listed)
    return [*(default | {"id": name, "display_name": name} for name in names if name not in others), *rest]


async def describe_model(model: ServedModel, name: str) -> Model:
    client = model.client
    context_length, takes_images = await asyncio.gather(client.context_length(), model.takes_images())
    entry = _entry(name, context_length, client.target.shape.max_positions)
    entry["architecture"] = {"input_modalities": ["text", "image"] if takes_images else ["text"], "output_modalities": ["text"]}
    entry["capabilities"] = {"vision": takes_images, "image_input": {"supported": takes_images}}
    return entry


async def _describe_other(gateway: Gateway, name: str, model: SwarmModel, *, may_load: bool) -> Model:
    """Describe a model as its client does, or else as its nodes advertise it. The list never evicts a model."""
    router = gateway.router
    holders = router.listing.holders(model)
    if router.pool.find(model) or (may_load and router.listing.is_ready(model)):
        with suppress(DsdError, TimeoutError):
            async with asyncio.timeout(LOAD_SECONDS):
                return await describe_model(await router.load(model, name), name)
    max_positions = min((record.holding.max_positions for record in holders), default=0)
    capacities = [record.capacity.total_positions or max_positions for record in holders]
    return _entry(name, min([max_positions, *capacities]), max_positions)


def _entry(name: str, context_length: int, max_positions: int) -> Model:
    return {
        "id": name,
        "object": "model",
        "created": 0,
        "owned_by": "dsd",
        "max_model_len": context_length,  # vLLM
        "context_length": context_length,  # OpenRouter
        "meta": {"n_ctx": context_length, "n_ctx_train": max_positions},  # llama.cpp
        "type": "model",
        "display_name": name,
        "lifecycle": "active",
        "created_at": "1970-01-01T00:00:00Z",
        "max_input_tokens": context_length,
    }
