"""Map the vision half of a SmolVLM (Idefics3) checkpoint to the metadata and tensor names of a GGUF projector."""

import re
from collections.abc import Mapping
from typing import Any

import numpy as np

from dsd_core.errors import InvalidWeights, UnsupportedModel
from dsd_engine.weights.gguf.format import Value
from dsd_engine.weights.hub.decoder_config import SMOLVLM_TYPES
from dsd_engine.weights.hub.repair import how_to_repair

PREPROCESSOR = "preprocessor_config.json"
VISION_PREFIXES = ("model.vision_model.", "model.connector.")
MODULES = {
    "model.connector.modality_projection.proj": "mm.model.fc",
    "model.vision_model.embeddings.patch_embedding": "v.patch_embd",
    "model.vision_model.embeddings.position_embedding": "v.position_embd",
    "model.vision_model.post_layernorm": "v.post_ln",
}
LAYER_MODULES = {
    **{f"self_attn.{part}_proj": f"attn_{part}" for part in ("q", "k", "v", "out")},
    **{"layer_norm1": "ln1", "layer_norm2": "ln2", "mlp.fc1": "ffn_up", "mlp.fc2": "ffn_down"},
}
UNQUANTISED = ("v.patch_embd.weight", "v.position_embd.weight")
"""The matrices that llama.cpp needs in F32."""
SIZES = {
    "image_size": ("image_size", 224),
    "patch_size": ("patch_size", 32),
    "embedding_length": ("hidden_size", 1152),
    "feed_forward_length": ("intermediate_size", 3072),
    "block_count": ("num_hidden_layers", 12),
    "attention.head_count": ("num_attention_heads", 16),
}
"""The setting in `vision_config` for each GGUF key, and transformers' default, which a checkpoint may leave out."""
MAX_SIZE = 1 << 16
_LAYER = re.compile(r"model\.vision_model\.encoder\.layers\.(\d{1,6})\.(.+)")


def has_projector(settings: Mapping[str, Any]) -> bool:
    return settings.get("model_type") in SMOLVLM_TYPES and isinstance(settings.get("text_config"), Mapping)


def projector_tensor(tensor: str, place: str) -> str | None:
    """Return a tensor's name in the projector, or None if it belongs to the text model. Raises UnsupportedModel."""
    if not tensor.startswith(VISION_PREFIXES):
        return None
    module, _, kind = tensor.rpartition(".")
    if module in MODULES:
        return f"{MODULES[module]}.{kind}"
    if (match := _LAYER.fullmatch(module)) and match[2] in LAYER_MODULES:
        return f"v.blk.{int(match[1])}.{LAYER_MODULES[match[2]]}.{kind}"
    raise UnsupportedModel(f"the vision encoder of {place} has the unknown tensor {tensor[:100]}", "name an mmproj file")


def projector_metadata(settings: Mapping[str, Any], preprocessor: Mapping[str, Any], place: str) -> dict[str, Value]:
    """Return the projector's GGUF metadata, given config.json and preprocessor_config.json. Raises InvalidWeights."""
    try:
        vision = settings["vision_config"]
        sizes = {key: vision.get(name, default) for key, (name, default) in SIZES.items()}
        sizes["projection_dim"] = settings["text_config"]["hidden_size"]
        sizes["projector.scale_factor"] = settings.get("scale_factor", 2)
        sizes["preproc_image_size"] = preprocessor["size"]["longest_edge"]
        if not all(type(size) is int and 0 < size <= MAX_SIZE for size in sizes.values()):
            raise ValueError("a size is out of range")
        values = sizes | {key: np.array(preprocessor[key], np.float32).reshape(3) for key in ("image_mean", "image_std")}
        values["attention.layer_norm_epsilon"] = float(vision.get("layer_norm_eps", 1e-6))
    except (LookupError, TypeError, AttributeError, ValueError) as error:
        cause = f"the settings of the vision encoder of {place} cannot be read"
        raise InvalidWeights(cause, how_to_repair(place)) from error
    general: dict[str, Value] = {"general.architecture": "clip", "general.type": "mmproj", "clip.projector_type": "idefics3"}
    flags = {"clip.has_vision_encoder": True, "clip.use_gelu": True}
    return {**general, **flags, **{f"clip.vision.{key}": value for key, value in values.items()}}
