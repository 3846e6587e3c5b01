"""The entries of /api/tags, /api/ps and /api/show."""

from collections.abc import Sequence
from dataclasses import replace

from dsd_client.gateway.models.model_cards import ModelCard
from dsd_client.gateway.ollama.schemas import ListedModel, ModelDetails, ShownModel
from dsd_client.gateway.ollama.templates import OWN_TEMPLATE
from dsd_client.gateway.ollama.writer import timestamp
from dsd_engine.weights.hub.ollama import OLLAMA

NEVER = "2200-01-01T00:00:00Z"
"""The expiry of a loaded model. Ollama too names a date centuries away."""


def with_ollama_names(cards: Sequence[ModelCard]) -> list[ModelCard]:
    """Name the models as Ollama does: with a tag, and without `ollama:` unless another model has that name."""

    def tagged(name: str) -> str:
        return name if ":" in name.removeprefix(OLLAMA).rpartition("/")[2] else f"{name}:latest"

    digests = {tagged(card.name): card.digest for card in cards}
    named: dict[str, ModelCard] = {}
    for card in cards:
        short = tagged(card.name).removeprefix(OLLAMA)
        named.setdefault(short if digests.get(short, card.digest) == card.digest else tagged(card.name), card)
    return [replace(card, name=name) for name, card in named.items()]


def listed_model(card: ModelCard) -> ListedModel:
    return {
        "name": card.name,
        "model": card.name,
        "modified_at": timestamp(card.loaded_at),
        "size": card.size_bytes,
        "digest": card.digest,
        "details": _details(card),
    }


def running_model(card: ModelCard) -> ListedModel:
    return {**listed_model(card), "expires_at": NEVER, "size_vram": 0, "context_length": card.context_length}


def shown_model(card: ModelCard) -> ShownModel:
    """Describe a model. Its context length is the one that the swarm can serve, since apps size their prompts by it."""
    architecture = card.architecture or "unknown"
    facts: dict[str, str | int] = {"general.architecture": architecture, "general.basename": card.name}
    sizes = {"context_length": card.context_length, "embedding_length": card.hidden_size, "block_count": card.num_layers}
    facts |= {f"{architecture}.{name}": size for name, size in sizes.items() if size}
    template, parameters = _template(card), _parameters(card)
    modelfile = [f"FROM {card.name}", f'TEMPLATE """{template}"""', *(f"PARAMETER {line}" for line in parameters)]
    return {
        "modified_at": timestamp(card.loaded_at),
        "modelfile": "".join(f"{line}\n" for line in modelfile),
        "parameters": "\n".join(parameters),
        "template": template,
        "details": _details(card),
        "model_info": facts,
        "capabilities": _capabilities(card),
    }


def _capabilities(card: ModelCard) -> list[str]:
    """List what a model can do. Every chat model can call tools: one without a format of its own gets the generic one."""
    optional = {"insert": card.infills, "vision": card.takes_images, "thinking": card.reasons}
    return ["embedding"] if card.embeds else ["completion", "tools", *(name for name, has in optional.items() if has)]


def _template(card: ModelCard) -> str:
    """Return a Go template whose comment names the model's inputs, since apps search it for `.Tools` and `.Suffix`."""
    suffix = " .Suffix" if card.infills else ""
    think = " .Think" if card.reasons else ""
    inputs = f".System .Messages .Tools{suffix}{think}"
    return "{{ .Prompt }}" if card.embeds else OWN_TEMPLATE + inputs + " */}}{{ .Prompt }}"


def _parameters(card: ModelCard) -> list[str]:
    values: dict[str, float] = {"num_ctx": card.context_length} if card.context_length else {}
    if sampling := card.sampling:
        values |= {name: getattr(sampling, name) for name in ("temperature", "top_k", "top_p", "min_p")}
        values["repeat_penalty"] = sampling.repetition_penalty
    return [f"{name} {round(value, 6)}" for name, value in values.items()]


def _details(card: ModelCard) -> ModelDetails:
    return {
        "parent_model": "",
        "format": "gguf" if card.quantisation else "",
        "family": card.architecture,
        "families": [card.architecture] if card.architecture else [],
        "parameter_size": "",
        "quantization_level": card.quantisation,
    }
