"""The entries of /v1/models, with each fact under every name that clients look for."""

from dsd_client.gateway.models.model_cards import ModelCard
from dsd_client.gateway.openai.schemas import Model


def model_entry(card: ModelCard, default_reasoning: str | None = None) -> Model:
    entry: Model = {
        "id": card.name,
        "object": "model",
        "created": 0,
        "owned_by": "dsd",
        "max_model_len": card.context_length,  # vLLM
        "context_length": card.context_length,  # OpenRouter
        "meta": {"n_ctx": card.context_length, "n_ctx_train": card.max_positions},  # llama.cpp
        "status": {"value": "loaded" if card.is_served else "loading" if card.is_loading else "unloaded"},  # llama.cpp's router
        "type": "model",
        "display_name": card.name,
        "lifecycle": "active",
        "created_at": "1970-01-01T00:00:00Z",
        "max_input_tokens": card.context_length,
    }
    if card.is_second:
        entry["is_second"] = True
    if default_reasoning is not None and not card.embeds:
        entry["default_reasoning"] = default_reasoning
    if card.embeds:
        entry["architecture"] = {"input_modalities": ["text"], "output_modalities": ["embeddings"]}
    elif card.takes_images is not None:
        inputs = ["text", "image"] if card.takes_images else ["text"]
        entry["architecture"] = {"input_modalities": inputs, "output_modalities": ["text"]}
        entry["capabilities"] = {"vision": card.takes_images, "image_input": {"supported": card.takes_images}}
    return entry
