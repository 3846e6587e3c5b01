"""Resolves a checkpoint's config.json to the settings of its text decoder, once for PyTorch and for the conversion to GGUF.

transformers 4 and 5 spell RoPE's settings differently, and a file that was saved by one and edited for the other has both.
They are merged here into `rope_parameters`, so that no backend chooses between spellings. Contradictions are refused.
"""

from collections.abc import Mapping, Sequence
from typing import Any

from dsd_core.errors import UnsupportedModel
from dsd_engine.weights.hub.repository import CONFIG

TEXT_DECODERS = {
    "gemma3": "gemma3_text",
    "gemma4": "gemma4_text",
    "gemma4_unified": "gemma4_unified_text",
    "mistral3": "mistral",
    **{family: f"{family}_text" for family in ("qwen3_5", "qwen3_5_moe", "qwen4_exp")},
}
"""Maps multimodal model types to the family of their text decoder, unless its config names another."""
SMOLVLM_TYPES = ("idefics3", "smolvlm")

PARAMETERS, SCALING, TYPE, THETA = "rope_parameters", "rope_scaling", "rope_type", "rope_theta"
ORIGINAL_LENGTH, ROTATED_SHARE = "original_max_position_embeddings", "partial_rotary_factor"
UNSCALED = "default"
STRETCHING_TYPES = ("llama3", "yarn", "longrope")
"""The types of RoPE scaling that depend on the original context length."""

SCALED_BY_DEFAULT = ("gpt_oss", "ministral3")
"""The families whose class assumes YaRN, unless the config has `rope_parameters` or `rope_scaling`."""

OUTER_SPELLINGS = {THETA: THETA, ROTATED_SHARE: ROTATED_SHARE}
"""The keys that transformers 4 has at the top of a config, each with its key within `rope_parameters`."""
FAMILY_SPELLINGS = {"gpt_neox": OUTER_SPELLINGS | {"rotary_emb_base": THETA, "rotary_pct": ROTATED_SHARE}}
FULL, SLIDING = "full_attention", "sliding_attention"
LAYER_TYPE_SPELLINGS: dict[str, dict[str, dict[str, str]]] = {
    "gemma3_text": {FULL: {THETA: THETA}, SLIDING: {"rope_local_base_freq": THETA}},
    "gemma4_text": {FULL: {}, SLIDING: {}},
    "gemma4_unified_text": {FULL: {}, SLIDING: {}},
    "olmo3": {FULL: {THETA: THETA}, SLIDING: {THETA: THETA}},
}
"""The spellings of families with a RoPE for each type of layer. Their `rope_scaling` is that of the full attention layers."""

Statement = tuple[str, str, Any]
"""A key of `rope_parameters`, where the file states it, and its value there."""


def decoder_settings(settings: Mapping[str, Any], place: str) -> dict[str, Any]:
    """Return the text decoder's settings, with one spelling of each. Raises UnsupportedModel if two spellings disagree."""
    text = _text_settings(settings)
    family = str(text["model_type"])
    try:
        if settings.get(SCALING) not in (None, text.get(SCALING)):
            raise UnsupportedModel(f"has {SCALING} outside the text model's settings", "move it into text_config")
        return _with_layer_ropes(text, family) if family in LAYER_TYPE_SPELLINGS else _with_one_rope(text, family)
    except UnsupportedModel as error:
        raise UnsupportedModel(f"the {CONFIG} of {place} {error.cause}", error.remedy) from None


def _text_settings(settings: Mapping[str, Any]) -> dict[str, Any]:
    """Return the config.json of a multimodal model's text half, as if that were a checkpoint of its own."""
    model_type, inner = str(settings.get("model_type")), settings.get("text_config")
    is_tied = settings.get("tie_word_embeddings")
    if not isinstance(inner, Mapping):
        return {**settings, "model_type": TEXT_DECODERS.get(model_type, model_type)}
    if model_type in SMOLVLM_TYPES:
        defaults = {"model_type": "llama", "num_attention_heads": 32, "vocab_size": settings.get("vocab_size")}
        return {**defaults, **inner, "tie_word_embeddings": is_tied}
    if model_type in TEXT_DECODERS:
        tied = {"tie_word_embeddings": True} if is_tied else {}
        return {"model_type": TEXT_DECODERS[model_type], **inner, **tied}
    return {**settings, "model_type": model_type}


def _with_one_rope(settings: Mapping[str, Any], family: str) -> dict[str, Any]:
    if family in SCALED_BY_DEFAULT and not (settings.get(PARAMETERS) or settings.get(SCALING)):
        return dict(settings)
    spellings = FAMILY_SPELLINGS.get(family, OUTER_SPELLINGS)
    statements = [*_within(settings, PARAMETERS), *_within(settings, SCALING), *_outer(settings, spellings)]
    if any(isinstance(value, Mapping) for _, _, value in statements):
        raise UnsupportedModel("has several RoPE configurations", f"keep one, directly in {PARAMETERS}")
    rope = _merged(statements)
    if rope.get(TYPE) in STRETCHING_TYPES:
        rope = _merged([*statements, *_outer(settings, {ORIGINAL_LENGTH: ORIGINAL_LENGTH})])
    resolved = _without(settings, [PARAMETERS, SCALING, ORIGINAL_LENGTH, *spellings])
    original_length = rope.get(ORIGINAL_LENGTH, settings.get(ORIGINAL_LENGTH))
    if family == "phi3" and original_length:  # Its class has a default there, which would replace the stated value.
        resolved[ORIGINAL_LENGTH] = original_length
    return resolved | {PARAMETERS: rope} if rope else resolved


def _with_layer_ropes(settings: Mapping[str, Any], family: str) -> dict[str, Any]:
    spellings = LAYER_TYPE_SPELLINGS[family]
    parameters, scaling = _object(settings, PARAMETERS), _object(settings, SCALING)
    if parameters and spellings.keys().isdisjoint(parameters):
        raise UnsupportedModel(f"has {PARAMETERS} for no type of layer", f"put them under {FULL} and {SLIDING}")
    if spellings.keys().isdisjoint(scaling):
        scaling = {FULL: scaling}
    ropes = {}
    for layer_type, outer in spellings.items():
        inner = [*_within(parameters, layer_type, PARAMETERS), *_within(scaling, layer_type, SCALING)]
        ropes[layer_type] = _merged([*inner, *_outer(settings, outer)])
    resolved = _without(settings, [PARAMETERS, SCALING, *(key for outer in spellings.values() for key in outer)])
    if not any(ropes.values()):
        return resolved
    return resolved | {PARAMETERS: {layer_type: rope or {TYPE: UNSCALED} for layer_type, rope in ropes.items()}}


def _merged(statements: Sequence[Statement]) -> dict[str, Any]:
    """Return one RoPE's parameters, or {} if none is stated. A scaling that was added replaces the saved type "default"."""
    stated: dict[str, tuple[str, Any]] = {}
    for key, where, value in statements:
        if value is None or (key, value) == (TYPE, UNSCALED):
            continue
        first_where, first_value = stated.setdefault(key, (where, value))
        if value != first_value:
            cause = f"has {first_value!r:.40} for {first_where}, but {value!r:.40} for {where}"
            raise UnsupportedModel(cause, "remove the one that is wrong")
    if TYPE not in stated and "factor" in stated and stated["factor"][1] != 1:
        raise UnsupportedModel(f"has {stated['factor'][0]}, but no type of scaling", f'add one, such as "{TYPE}": "yarn"')
    return {TYPE: UNSCALED} | {key: value for key, (_, value) in stated.items()} if statements else {}


def _within(settings: Mapping[str, Any], name: str, where: str = "") -> list[Statement]:
    """Return what the object `name` states. `type` is the oldest spelling of `rope_type`."""
    members = _object(settings, name).items()
    return [(TYPE if key == "type" else key, f"{where or name}.{key[:40]}", value) for key, value in members]


def _outer(settings: Mapping[str, Any], spellings: Mapping[str, str]) -> list[Statement]:
    return [(key, spelling, settings[spelling]) for spelling, key in spellings.items() if settings.get(spelling) is not None]


def _object(settings: Mapping[str, Any], name: str) -> Mapping[str, Any]:
    value = settings.get(name) or {}
    if not isinstance(value, Mapping):
        raise UnsupportedModel(f"has {value!r:.40} for {name}", "make that a JSON object")
    return value


def _without(settings: Mapping[str, Any], keys: Sequence[str]) -> dict[str, Any]:
    return {key: value for key, value in settings.items() if key not in keys}
