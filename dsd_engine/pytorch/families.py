"""The model families of the PyTorch backend, and what their configs say about context length and KV cache.

This is deliberately an allowlist. Model code does not expect to be split, and tree attention must be fully controlled by an
explicit mask, so every family is tested by comparing spans and trees with the full model. Recurrent and hybrid families have
state that a mask cannot control, and are rejected by name.
"""

import copy
from dataclasses import dataclass
from typing import Any

from dsd_core.errors import UnsupportedModel
from dsd_engine.weights.hub.decoder_config import TEXT_DECODERS


@dataclass(frozen=True, slots=True)
class Family:
    """The facts that a span needs about one architecture, beyond transformers' class for it."""

    embedding: str = "embed_tokens"
    norm: str = "norm"
    key_heads: str = "num_key_value_heads"
    """Name of the config setting that holds the number of KV heads."""
    states_scaled_length: bool = False
    """Whether `max_position_embeddings` already includes the RoPE scaling factor, for every RoPE type."""
    has_latent_attention: bool = False
    """Whether the KV cache holds MLA's compressed vector and rotary key instead of keys and values."""
    mlp_returns_scores: bool = False
    """Whether an MLP returns its router's scores beside its output."""
    overflows_fp16: bool = False
    """Whether the published models have activations beyond the range of float16."""


_GEMMA = Family(states_scaled_length=True, overflows_fp16=True)
FAMILIES: dict[str, Family] = {
    "deepseek_v3": Family(has_latent_attention=True),
    "gemma3_text": _GEMMA,
    "gemma4_text": _GEMMA,
    "gemma4_unified_text": _GEMMA,
    "glm": Family(),
    "glm4": Family(overflows_fp16=True),
    "glm4_moe": Family(),
    "glm4_moe_lite": Family(has_latent_attention=True),
    "gpt_neox": Family(embedding="embed_in", norm="final_layer_norm", key_heads="num_attention_heads"),
    "gpt_oss": Family(mlp_returns_scores=True, overflows_fp16=True),
    "granite": Family(),
    "llama": Family(),
    "minimax_m2": Family(),
    "ministral3": Family(),
    "mistral": Family(),
    "mixtral": Family(),
    "olmo": Family(),
    "olmo3": Family(),
    "phi3": Family(),
    "qwen2": Family(),
    "qwen3": Family(),
    "qwen3_moe": Family(),
    "smollm3": Family(),
    "starcoder2": Family(),
}

YARN_FAMILIES = ("granite", "llama", "mistral", "qwen2", "qwen3", "qwen3_moe", "smollm3")
"""The families to which YaRN may be added. transformers cannot build a Mixtral with it."""
LENGTH_DEPENDENT_ROPES = ("dynamic", "longrope")
SCALED_LENGTH_ROPES = ("llama3",)
"""Types of rotary embeddings whose factor max_position_embeddings already includes."""


def family_of(config: Any) -> Family:
    """Return the family of a text decoder's config. Raises UnsupportedModel for an unsupported architecture."""
    return FAMILIES[require_supported(config.model_type)]


def require_supported(model_type: object) -> str:
    """Return the model type of a model's text decoder. Raises UnsupportedModel if it is not supported."""
    name = TEXT_DECODERS.get(str(model_type), str(model_type))
    if name not in FAMILIES:
        raise UnsupportedModel(f"the architecture {name!r} is not supported", "name a GGUF file of the model")
    return name


def require_servable(config: Any) -> None:
    """Raise UnsupportedModel, naming the setting, if a config uses a feature that would be computed incorrectly."""
    is_bidirectional = getattr(config, "use_bidirectional_attention", None) not in (None, False, "vision")
    if is_bidirectional or not getattr(config, "is_causal", True):
        raise UnsupportedModel("the model attends to later tokens, so it cannot decode", "choose a causal model")
    if getattr(config, "attn_logit_softcapping", None) is not None:
        raise UnsupportedModel("attn_logit_softcapping is not supported", "choose a model without it")


def with_yarn(config: Any, factor: float, original_length: int) -> Any:
    """Return a copy of `config` that has YaRN. Raises UnsupportedModel if the model cannot take it."""
    if config.model_type not in YARN_FAMILIES:
        cause = f"--yarn does not apply to the architecture {config.model_type!r}"
        raise UnsupportedModel(cause, "choose a model with a longer context, with `--yarn off`")
    if config.rope_parameters.get("rope_type") != "default":
        cause = f"the model already scales its positions, to {max_positions(config):,} tokens"
        raise UnsupportedModel(cause, "pass `--yarn off`")
    scaled = copy.deepcopy(config)
    scaled.rope_parameters |= {"rope_type": "yarn", "factor": factor, "original_max_position_embeddings": original_length}
    scaled.max_position_embeddings = int(factor * original_length)
    return scaled


def is_splittable(config: Any) -> bool:
    """Return False for the small Gemma 4 models, whose layers need the tokens, or the KV cache of earlier layers."""
    return not (getattr(config, "hidden_size_per_layer_input", 0) or getattr(config, "num_kv_shared_layers", 0))


def kv_layer(config: Any, layer: int) -> int:
    """Return the layer whose KV cache `layer` attends to. A small Gemma 4's last layers share that of an earlier one."""
    own = config.num_hidden_layers - getattr(config, "num_kv_shared_layers", 0)
    if layer < own:
        return layer
    return max(earlier for earlier in range(own) if config.layer_types[earlier] == config.layer_types[layer])


def kv_shape(config: Any, layer: int) -> tuple[int, int, int]:
    """Return what a layer caches for one token: the number of heads, and the width of a head's key and of its value."""
    family = family_of(config)
    if family.has_latent_attention:
        return 1, int(config.kv_lora_rank), int(config.qk_rope_head_dim)
    if kv_layer(config, layer) != layer:
        return 0, 0, 0
    own = config.per_layer_config[layer]
    head_dim = int(getattr(own, "head_dim", None) or own.hidden_size // own.num_attention_heads)
    return int(getattr(own, family.key_heads) or own.num_attention_heads), head_dim, head_dim


def fixed_positions(config: Any) -> int | None:
    """Return the context length up to which RoPE frequencies stay constant, or None if they never change.

    Beyond that length, dynamic RoPE and LongRoPE change the frequencies for all positions, including cached ones, so logits
    would depend on how the context was split into frames. Up to it, results are exact.
    """
    lengths = [_original_length(config, rope) for rope in _ropes(config) if _is_length_dependent(rope)]
    return min(lengths, default=None)


def max_positions(config: Any) -> int:
    """Return the model's maximum context length in tokens."""
    limit = fixed_positions(config)
    if limit is not None:
        return limit
    lengthening = [rope for rope in _ropes(config) if not _states_scaled_length(config, rope)]
    scaled = [_original_length(config, rope) * rope["factor"] for rope in lengthening if rope.get("factor")]
    return int(max([config.max_position_embeddings, *scaled]))


def _states_scaled_length(config: Any, rope: dict[str, Any]) -> bool:
    return family_of(config).states_scaled_length or rope.get("rope_type") in SCALED_LENGTH_ROPES


def _is_length_dependent(rope: dict[str, Any]) -> bool:
    return any(kind in str(rope.get("rope_type")) for kind in LENGTH_DEPENDENT_ROPES)


def _original_length(config: Any, rope: dict[str, Any]) -> int:
    stated = rope.get("original_max_position_embeddings")
    return int(stated or getattr(config, "original_max_position_embeddings", None) or config.max_position_embeddings)


def _ropes(config: Any) -> list[dict[str, Any]]:
    """Return a config's RoPE settings: one entry for all layers, or one per layer type."""
    parameters = config.rope_parameters or {}
    nested = [rope for rope in parameters.values() if isinstance(rope, dict)]
    return nested or [parameters]
