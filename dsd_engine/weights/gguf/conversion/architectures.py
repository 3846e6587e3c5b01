"""Map config.json settings and tensor names to their GGUF equivalents, for each convertible architecture."""

import re
from collections.abc import Container, Mapping
from dataclasses import dataclass, field, replace
from typing import Any, ClassVar

import numpy as np
from numpy.typing import NDArray

from dsd_core.errors import DsdError, InvalidWeights, UnsupportedModel
from dsd_engine.weights.gguf.conversion.source import CheckpointTensor, Run, Source
from dsd_engine.weights.gguf.format import Value
from dsd_engine.weights.gguf.hyperparameters import MAX_NUMBER
from dsd_engine.weights.gguf.rope_scaling import FACTOR, ORIGINAL_LENGTH, TYPE
from dsd_engine.weights.hub.decoder_config import ROTATED_SHARE, SMOLVLM_TYPES, TEXT_DECODERS, decoder_settings
from dsd_engine.weights.hub.repair import how_to_repair
from dsd_engine.weights.hub.tensor_names import HEAD

Tensors = Mapping[str, CheckpointTensor]
"""A decoder's tensors by their standard names, and those of its MTP layer, which begin with `mtp.`."""

EMBEDDING = "model.embed_tokens.weight"
GLOBAL_TENSORS = {
    EMBEDDING: "token_embd.weight",
    "model.norm.weight": "output_norm.weight",
    HEAD: "output.weight",
}
LAYER_TENSORS = {
    "input_layernorm.weight": "attn_norm.weight",
    "self_attn.q_proj.weight": "attn_q.weight",
    "self_attn.k_proj.weight": "attn_k.weight",
    "self_attn.v_proj.weight": "attn_v.weight",
    "self_attn.o_proj.weight": "attn_output.weight",
    "post_attention_layernorm.weight": "ffn_norm.weight",
    "mlp.gate_proj.weight": "ffn_gate.weight",
    "mlp.up_proj.weight": "ffn_up.weight",
    "mlp.down_proj.weight": "ffn_down.weight",
}
"""GGUF's names for the tensors of a layer."""
QK_NORMS = {f"self_attn.{part}_norm.weight": f"attn_{part}_norm.weight" for part in "qk"}
FUSED_EXPERTS, EXPERT_HALVES = "ffn_gate_up_exps.weight", ("ffn_gate_exps.weight", "ffn_up_exps.weight")
"""A tensor in which each expert's gate rows precede its up rows, and the two tensors that Granite needs instead."""
ROUTER = "ffn_gate_inp.weight"
MAX_FLOAT_SETTING = 1e30
"""Sanity limit for the floating-point settings of a config.json."""
MAX_VOCAB_SIZE, MAX_HEAD_DIM = 1 << 21, 1 << 16
"""Limits on vocabulary size and head dimension, far above those of real models. Memory is allocated from these settings before
they can be checked against the weights.
"""
FIXED_ROPE_SETTINGS = {"beta_fast": 32, "beta_slow": 1, "truncate": True, "attention_factor": None, "mscale_all_dim": None}
"""The only values that llama.cpp has for these architectures."""
_LAYER = re.compile(r"model\.layers\.(\d{1,6})\.(.+)")


@dataclass(frozen=True, slots=True)
class Architecture:
    """Conversion rules of one architecture: its RoPE conventions, and its layer tensors beyond the common ones."""

    tensors: Mapping[str, str]
    pairs_neighbours: bool = False
    """Whether llama.cpp's RoPE rotates adjacent dimensions (0, 1), (2, 3), ... Checkpoints pair i with i + head_dim / 2."""
    ropeless: int = 0
    """Every n-th layer has no RoPE; 0 if all layers have it. llama.cpp hard-codes this for each architecture."""
    rope_base: float = 10_000.0
    """The RoPE base frequency used when the config has no `rope_theta`."""
    norm_epsilon: float = 1e-6
    """The epsilon used when the config has no `rms_norm_eps`."""
    counts: Mapping[str, str] = field(default_factory=dict)
    """The config's keys of further integer hyperparameters, by their GGUF names."""
    scales: Mapping[str, str] = field(default_factory=dict)
    """The config's keys of multipliers, which default to 1."""
    name: str = ""
    """GGUF's name for the architecture, if that is not its `model_type`."""
    global_tensors: Mapping[str, str] = field(default_factory=dict)
    """GGUF's names for its further tensors outside the layers."""
    rotated_share: float = 1.0
    """The default share of a head's dimensions that RoPE rotates. An architecture that rotates all cannot rotate fewer."""
    mlp_width: str = "intermediate_size"
    """The config's key for the inner width of an MLP or an expert."""


ARCHITECTURES = {
    "llama": Architecture({}, pairs_neighbours=True),
    "qwen2": Architecture({f"self_attn.{part}_proj.bias": f"attn_{part}.bias" for part in "qkv"}),
    "qwen3": Architecture(QK_NORMS),
    "smollm3": Architecture({}, pairs_neighbours=True, ropeless=4, rope_base=2e6),
    "olmo2": Architecture(
        {
            **QK_NORMS,
            "post_attention_layernorm.weight": "post_attention_norm.weight",
            "post_feedforward_layernorm.weight": "post_ffw_norm.weight",
        },
        norm_epsilon=1e-5,
    ),
    "granitemoe": Architecture(
        {
            "block_sparse_moe.router.layer.weight": ROUTER,
            "block_sparse_moe.input_linear.weight": FUSED_EXPERTS,
            "block_sparse_moe.output_linear.weight": "ffn_down_exps.weight",
        },
        pairs_neighbours=True,
        counts={"expert_count": "num_local_experts", "expert_used_count": "num_experts_per_tok"},
        scales={
            "attention.scale": "attention_multiplier",
            "embedding_scale": "embedding_multiplier",
            "residual_scale": "residual_multiplier",
            "logit_scale": "logits_scaling",
        },
    ),
}
"""Architectures that can be converted, by `model_type`. `qwen35.py` and `qwen4exp.py` have further ones."""
CONVERTED = f"plain {', '.join(ARCHITECTURES)} and Qwen3.5 to 3.8"


class Config:
    """A validated config.json of a checkpoint to convert. `place` names the model in error messages."""

    architectures: ClassVar[Mapping[str, Architecture]] = ARCHITECTURES

    def __init__(self, settings: Mapping[str, Any], place: str) -> None:
        """Validate the settings. Raises UnsupportedModel if the architecture or one of its options cannot be converted."""
        self._place = place
        self._require_architecture(family_of(settings), [*self.architectures, *SMOLVLM_TYPES])
        self._settings = decoder_settings(settings, place)
        self._rope: Mapping[str, Any] = self._settings.get("rope_parameters", {})
        model_type = str(self._settings["model_type"])
        self._require_architecture(model_type, self.architectures)
        self._architecture = self.architectures[model_type]
        self.name = self._architecture.name or model_type
        self._require_convertible()
        self.is_tied: bool | None = self._settings.get("tie_word_embeddings")
        """Whether the embedding is also the LM head, or None if the config does not say."""
        self.vocab_size = self._number("vocab_size", maximum=MAX_VOCAB_SIZE)
        self.num_layers = self._number("num_hidden_layers")
        self.heads = self._number("num_attention_heads")
        self.key_heads = self._number("num_key_value_heads", self.heads)
        self.head_size = self._number("head_dim", self._number("hidden_size") // self.heads, maximum=MAX_HEAD_DIM)

    def hyperparameters(self, tensors: Tensors) -> dict[str, Value]:
        """Return the model's hyperparameters, keyed by their GGUF names without the architecture."""
        return {
            "vocab_size": self.vocab_size,
            "context_length": self._number("max_position_embeddings"),
            "embedding_length": self._number("hidden_size"),
            "block_count": self.num_layers,
            "feed_forward_length": self._number(self._architecture.mlp_width),
            "attention.head_count": self.heads,
            "attention.head_count_kv": self.key_heads,
            "attention.key_length": self.head_size,
            "attention.value_length": self.head_size,
            "attention.layer_norm_rms_epsilon": self._fraction(self._settings, "rms_norm_eps", self._architecture.norm_epsilon),
            "rope.dimension_count": int(self.head_size * self._rotated_share()),
            "rope.freq_base": self._rope_base(),
            **self._rope_scaling(),
            **{name: self._number(key) for name, key in self._architecture.counts.items()},
            **{name: self._fraction(self._settings, key, 1.0) for name, key in self._architecture.scales.items()},
        }

    def sources(self, tensors: Tensors) -> dict[str, Source]:
        """Return the source of each GGUF tensor. Raises UnsupportedModel or InvalidWeights."""
        sources = {}
        for standard_name, tensor in tensors.items():
            if standard_name.startswith("mtp."):  # llama.cpp has no MTP layer for these architectures.
                continue
            name = self.name_of(standard_name)
            tensor.require_convertible(standard_name, ranks=(3,) if name.endswith("_exps.weight") else (1, 2))
            if name.endswith(FUSED_EXPERTS):
                for half, ending in enumerate(EXPERT_HALVES):
                    sources[name.replace(FUSED_EXPERTS, ending)] = _half_of_each_expert(tensor, half)
            else:
                sources[name] = replace(Source.of(tensor), head_rows=self._permuted_head_rows(name, tensor.stored.shape))
        return sources

    def name_of(self, tensor: str) -> str:
        """Return the GGUF name for a standard name. Raises UnsupportedModel if it is unknown."""
        if name := GLOBAL_TENSORS.get(tensor) or self._architecture.global_tensors.get(tensor):
            return name
        match = _LAYER.fullmatch(tensor)
        name = (self._architecture.tensors.get(match[2]) or LAYER_TENSORS.get(match[2])) if match else None
        if match is None or name is None:
            raise self._unsupported(f"a {self.name} model with the tensor {tensor[:100]}")
        return f"blk.{int(match[1])}.{name}"

    def _permuted_head_rows(self, name: str, shape: tuple[int, ...]) -> int:
        """Return the rows per attention head if the GGUF tensor `name` must be permuted for RoPE, otherwise 1.

        Raises InvalidWeights if the tensor's row count contradicts the config.
        """
        heads = {"attn_q.weight": self.heads, "attn_k.weight": self.key_heads}.get(name.split(".", 2)[-1])
        if heads is None or not self._architecture.pairs_neighbours:
            return 1
        if shape[0] != heads * self.head_size or self.head_size % 2:
            raise self._damaged(f"its {name} has {shape[0]} rows, and should have {heads * self.head_size}")
        return self.head_size

    def rope_factors(self) -> NDArray[np.float32] | None:
        """Return the frequency divisors [head_size / 2] of Llama 3.1 RoPE scaling, or None for any other RoPE."""
        if self._rope_kind() != "llama3":
            return None
        factor, low, high = (self._fraction(self._rope, key) for key in ("factor", "low_freq_factor", "high_freq_factor"))
        original = self._original_length()
        if not 0 < low < high or factor <= 0:
            raise self._damaged("its RoPE scaling factors are invalid")
        wavelengths = 2 * np.pi * self._rope_base() ** (np.arange(0, self.head_size, 2) / self.head_size)
        share = np.clip((original / wavelengths - low) / (high - low), 0, 1)
        return (1 / ((1 - share) / factor + share)).astype(np.float32)

    def _require_architecture(self, name: str, known: Container[str]) -> None:
        if name not in known:
            raise self._unsupported(f"the architecture {name[:100]!r}")

    def _require_convertible(self) -> None:
        """Raise UnsupportedModel for settings that GGUF cannot express, or whose conversion is untested."""
        settings = self._settings
        if settings.get("use_sliding_window") or "sliding_attention" in str(settings.get("layer_types")):
            raise self._unsupported("a model with a sliding window")
        if settings.get("is_causal") is False or settings.get("use_bidirectional_attention"):
            raise self._unsupported("a model that attends to later tokens")
        if settings.get("per_layer_config"):
            raise self._unsupported("a model with a per_layer_config")
        if settings.get("hidden_act", "silu") != "silu":
            raise self._unsupported(f"the activation function {str(settings['hidden_act'])[:100]}")
        if self._architecture.ropeless and not self._has_standard_nope_pattern():
            raise self._unsupported("a model with a non-standard no_rope_layers pattern")
        if self._rope_kind() not in ("default", "llama3", "linear", "yarn"):
            raise self._unsupported(f"the RoPE type {self._rope_kind()[:100]!r}")
        if self._rotated_share() > 1 or self._rotated_share() < self._architecture.rotated_share == 1:
            raise self._unsupported(f"the RoPE setting {ROTATED_SHARE}")
        for name, fixed in FIXED_ROPE_SETTINGS.items():
            if self._rope.get(name) not in (None, fixed):
                raise self._unsupported(f"the RoPE setting {name}")

    def _has_standard_nope_pattern(self) -> bool:
        step, has_rope = self._architecture.ropeless, self._settings.get("no_rope_layers")
        if has_rope is None:
            return bool(self._settings.get("no_rope_layer_interval", step) == step)
        layers = enumerate(has_rope, start=1) if isinstance(has_rope, list) else ()
        return bool(layers) and all(bool(has) == bool(layer % step) for layer, has in layers)

    def _rope_scaling(self) -> dict[str, Value]:
        """Return the metadata of linear scaling or YaRN."""
        if self._rope_kind() not in ("linear", "yarn"):
            return {}
        original = min(int(self._original_length()), MAX_NUMBER)
        return {TYPE: self._rope_kind(), FACTOR: self._fraction(self._rope, "factor"), ORIGINAL_LENGTH: original}

    def _original_length(self) -> float:
        return self._fraction(self._rope, "original_max_position_embeddings", self._number("max_position_embeddings"))

    def _rope_kind(self) -> str:
        return str(self._rope.get("rope_type", "default"))

    def _rotated_share(self) -> float:
        return self._fraction(self._rope, ROTATED_SHARE, self._architecture.rotated_share)

    def _rope_base(self) -> float:
        return self._fraction(self._rope, "rope_theta", self._architecture.rope_base)

    def _number(self, key: str, default: int | None = None, maximum: int = (1 << 32) - 1) -> int:
        value = self._settings.get(key)
        value = default if value is None else value
        if type(value) is not int or not 0 < value <= maximum:
            raise self._damaged(f"its {key} is {'missing' if value is None else f'not an integer from 1 to {maximum}'}")
        return value

    def _fraction(self, settings: Mapping[str, Any], key: str, default: float | None = None) -> float:
        value = settings.get(key, default)
        if type(value) not in (int, float) or not 0 < value < MAX_FLOAT_SETTING:
            raise self._damaged(f"its {key} is {'missing' if value is None else 'not a valid positive number'}")
        return float(value)

    def _unsupported(self, what: str) -> DsdError:
        return UnsupportedModel(
            f"{self._place} cannot be quantised here: {what} is not converted, only {CONVERTED}",
            "name a GGUF file of it",
        )

    def _damaged(self, why: str) -> DsdError:
        cause = f"the config.json of {self._place} does not describe the model: {why}"
        return InvalidWeights(cause, how_to_repair(self._place))


def family_of(settings: Mapping[str, Any]) -> str:
    """Return the `model_type` of a checkpoint, or the usual one of its text decoder if it is multimodal."""
    model_type = str(settings.get("model_type"))
    return TEXT_DECODERS.get(model_type, model_type)


def _half_of_each_expert(tensor: CheckpointTensor, half: int) -> Source:
    """Return the first or second half of each expert's rows in a fused tensor [experts, 2 * rows, width]."""
    experts, both, width = tensor.stored.shape
    rows = both // 2
    starts = (expert * both + half * rows for expert in range(experts))
    return Source([Run(tensor, range(start, start + rows)) for start in starts], (experts, rows, width))
