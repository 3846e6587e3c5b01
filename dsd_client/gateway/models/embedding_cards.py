"""Describes the embedding models that a request can name, for the lists of all APIs."""

import hashlib
from dataclasses import replace

from dsd_client.gateway.gateway import Gateway
from dsd_client.gateway.models.model_cards import ModelCard, find_card
from dsd_client.gateway.protocol.errors import NotReady
from dsd_core.errors import ModelNotFound
from dsd_engine.llama_cpp.embeddings.source import ModelSource
from dsd_engine.loader.embedding_catalogue import DEFAULT_EMBEDDER, named
from dsd_engine.weights.hub.ollama import OLLAMA

DEFAULT_IN_OLLAMA = "all-minilm:latest"
"""Ollama's name for the default embedding model."""


async def embedding_cards(gateway: Gateway) -> list[ModelCard]:
    """Describe the embedding models. The default is also listed as Ollama names it. No API lists rerankers."""
    cards = await _own_cards(gateway)
    listed = {name.removeprefix(OLLAMA): card for name, card in cards.items()} | {DEFAULT_IN_OLLAMA: cards[DEFAULT_EMBEDDER]}
    return [replace(card, name=name) for name, card in listed.items()]


async def find_any_card(gateway: Gateway, name: str | None) -> ModelCard:
    """Describe the chat model that `name` means, or else the embedding model. Raises like `find_card`."""
    try:
        return await find_card(gateway, name)
    except (ModelNotFound, NotReady):
        cards = await _own_cards(gateway)
        if name and (source := named(name, map(ModelSource, cards))):
            return replace(cards[source.name], name=name)
        raise


async def _own_cards(gateway: Gateway) -> dict[str, ModelCard]:
    found, loaded = await gateway.embedder.models(), gateway.embedder.loaded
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
