"""Tiny random models of each architecture: the library itself says which tensors it wants."""

import ctypes as C
import os
import re
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import numpy as np

from dsd_core.backends.llama_cpp.library import Library
from dsd_core.gguf.format import TensorShape, Value, encode, lay_out

VOCABULARY, WINDOW = 96, 8
WINDOWED = {"attention.sliding_window": WINDOW, "rope.freq_base_swa": 5000.0}
PATTERN = "attention.sliding_window_pattern"
EXPERTS = {"expert_count": 4, "expert_used_count": 2, "expert_feed_forward_length": 32}
SHARED = {
    **EXPERTS, "expert_shared_count": 1, "expert_shared_feed_forward_length": 32, "leading_dense_block_count": 2,
    "expert_gating_func": 2, "expert_weights_scale": 2.5, "expert_weights_norm": True,
}  # fmt: skip
SCALED = {"embedding_scale": 12.0, "residual_scale": 0.22, "attention.scale": 0.2, "logit_scale": 8.0}
LATENT = {
    **SHARED, "attention.head_count_kv": 1, "attention.key_length": 48, "attention.value_length": 32,
    "attention.key_length_mla": 32, "attention.value_length_mla": 16, "attention.q_lora_rank": 32,
    "attention.kv_lora_rank": 32, "rope.dimension_count": 16,
}  # fmt: skip
INDEXED = {
    f"attention.indexer.{name}": number
    for name, number in {"head_count": 2, "key_length": 24, "top_k": 8, "block_size": 4, "local_blocks": 1}.items()
}
"""Attention to blocks of positions that another, small one has chosen."""
WIDE = {"attention.key_length": 32, "attention.value_length": 32, "rope.dimension_count": 32}
"""Heads that are wider together than the model."""
SECTIONS = {"rope.dimension_sections": np.array([4, 4, 4, 0], np.int32)}


def slides(layers: int, period: int, first: int = 0) -> np.ndarray[Any, np.dtype[np.bool_]]:
    """All layers but one in each period."""
    return (np.arange(layers) + first) % period < period - 1


GEMMA4 = {
    **WINDOWED, PATTERN: slides(8, 6), "attention.head_count_kv": np.where(slides(8, 6), 2, 1).astype(np.int32),
    "attention.key_length": 32, "attention.value_length": 32, "rope.dimension_count": 32, "attention.key_length_swa": 16,
    "attention.value_length_swa": 16, "rope.dimension_count_swa": 16, "embedding_length_per_layer_input": 0,
    "attention.shared_kv_layers": 0,
}  # fmt: skip
BASE: Mapping[str, Value] = {
    "vocab_size": VOCABULARY, "context_length": 512, "embedding_length": 96, "feed_forward_length": 128,
    "attention.head_count": 4, "attention.head_count_kv": 2, "attention.key_length": 24, "attention.value_length": 24,
    "rope.dimension_count": 24, "rope.freq_base": 10000.0, "attention.layer_norm_rms_epsilon": 1e-5,
    "attention.layer_norm_epsilon": 1e-5,
}  # fmt: skip


@dataclass(frozen=True, slots=True)
class Tiny:
    """What a family's model needs besides BASE."""

    settings: Mapping[str, Value | None] = field(default_factory=dict)
    layers: int = 5
    architecture: str = ""
    """If it is not the family's name."""
    without: str = r"(?<!probs_b\.)bias|rope_f"
    """Tensors that the loader would take, and that these models do not have."""
    deviation: float = 0.0
    """Of scores, where a span is not equal to the whole model bit for bit."""


TINY: Mapping[str, Tiny] = {
    "llama": Tiny(),
    "llama-tied": Tiny(architecture="llama", without="bias|rope_f|^output.weight"),
    "llama3": Tiny(architecture="llama", without="bias"),
    "mixtral": Tiny({**EXPERTS, "expert_feed_forward_length": None}, architecture="llama"),
    "mistral3": Tiny(),
    "mistral4": Tiny(LATENT),
    "deepseek2": Tiny(LATENT),
    "qwen2": Tiny(without="^output.bias"),
    "qwen2moe": Tiny({**EXPERTS, "expert_shared_feed_forward_length": 32}, without="^output.bias"),
    "qwen3": Tiny(),
    "qwen3moe": Tiny(EXPERTS),
    "qwen2vl": Tiny(SECTIONS),
    "qwen3vl": Tiny({**SECTIONS, "n_deepstack_layers": 3}),
    "qwen3vlmoe": Tiny({**SECTIONS, **EXPERTS, "n_deepstack_layers": 3}),
    "gemma": Tiny(),
    "gemma2": Tiny(WINDOWED),
    "gemma2-terse": Tiny({"attention.sliding_window": WINDOW, "rope.freq_base": None}, architecture="gemma2"),
    "gemma2-27b": Tiny({**WINDOWED, **WIDE}, layers=46, architecture="gemma2", deviation=0.1),
    "gemma3": Tiny(WINDOWED, layers=8),
    "gemma3-27b": Tiny({**WINDOWED, **WIDE}, layers=62, architecture="gemma3", deviation=0.1),
    "gemma4": Tiny(GEMMA4, layers=8, without="bias"),
    "gemma4-moe": Tiny({**GEMMA4, **EXPERTS}, layers=8, architecture="gemma4", without="bias"),
    "phi2": Tiny(without="rope_f"),
    "phi3": Tiny({"attention.sliding_window": WINDOW}, without="bias|rope_f"),
    "phi3-long": Tiny({"rope.scaling.original_context_length": 64}, architecture="phi3", without="bias|rope_freqs"),
    "gpt-oss": Tiny({**EXPERTS, **WINDOWED}, without="rope_f"),
    "glm4": Tiny(),
    "glm4moe": Tiny(SHARED),
    "olmo2": Tiny(),
    "olmo3": Tiny(WINDOWED, layers=6, architecture="olmo2"),
    "olmoe": Tiny({**EXPERTS, "attention.head_count_kv": 4}),
    "granite": Tiny(SCALED),
    "granitemoe": Tiny({**SCALED, **EXPERTS}),
    "granite_swa": Tiny({**SCALED, **WINDOWED, PATTERN: slides(8, 4)}, layers=8),
    "minicpm": Tiny(SCALED),
    "minicpm-old": Tiny(architecture="minicpm"),
    "grok": Tiny({**SCALED, **EXPERTS}),
    "grok-old": Tiny(EXPERTS, architecture="grok"),
    "starcoder2": Tiny(without="rope_f"),
    "stablelm": Tiny(without="rope_f"),
    "nemotron": Tiny(without="rope_f"),
    "smollm3": Tiny(layers=9),
    "llama4": Tiny({**EXPERTS, "interleave_moe_layer_step": 1}, layers=12),
    "ernie4_5": Tiny(),
    "ernie4_5-moe": Tiny({**SHARED, "interleave_moe_layer_step": 1}),
    "minimax-m2": Tiny({**EXPERTS, "expert_gating_func": 2}),
    "minimax-m3": Tiny({**SHARED, **INDEXED}),
    "cohere2": Tiny({**WINDOWED, "logit_scale": 0.25}, layers=8),
    "cohere2moe": Tiny({**SHARED, **WINDOWED, "logit_scale": 0.25}, layers=8),
    "command-r": Tiny({"logit_scale": 0.25}),
    "exaone4": Tiny(),
    "exaone-moe": Tiny({**SHARED, **WINDOWED}, layers=7),
    "mellum": Tiny({**EXPERTS, **WINDOWED, PATTERN: slides(8, 4)}, layers=8),
    "seed_oss": Tiny(),
    "hunyuan-dense": Tiny(),
    "hunyuan-moe": Tiny({**EXPERTS, "expert_shared_feed_forward_length": 32}),
    "dots1": Tiny({**SHARED, "attention.head_count_kv": 4}),
    "bailingmoe": Tiny(SHARED),
    "bailingmoe2": Tiny(SHARED),
    "arcee": Tiny(),
    "apertus": Tiny(
        {f"xielu.{name}": np.linspace(0.5, 1, 5, dtype=np.float32) for name in ("alpha_n", "alpha_p", "beta", "eps")}
    ),
    "internlm2": Tiny(),
    "mimo2": Tiny({**EXPERTS, **WINDOWED, PATTERN: slides(6, 3)}, layers=6),
    "step35": Tiny({**SHARED, **WINDOWED, PATTERN: slides(6, 3)}, layers=6),
    "afmoe": Tiny({**SHARED, **WINDOWED}, layers=9),
}


class _TensorHead(C.Structure):
    """The first fields of ggml_tensor."""

    _fields_ = (("type", C.c_int), ("buffer", C.c_void_p), ("shape", C.c_int64 * 4))


class _OnlyMetadata(C.Structure):
    """gguf_init_params"""

    _fields_ = (("no_alloc", C.c_bool), ("context", C.c_void_p))


_OnWanted = C.CFUNCTYPE(None, C.c_void_p, C.c_void_p)


def make(library: Library, name: str, path: Path) -> None:
    """Write a family's model. Only in a process that may end: the library's asserts end it."""
    tiny = TINY[name]
    architecture = tiny.architecture or name
    settings = {**BASE, "block_count": tiny.layers, **tiny.settings}
    values = {
        key if key.startswith("xielu.") else f"{architecture}.{key}": value
        for key, value in settings.items()
        if value is not None
    }
    metadata = {"general.architecture": architecture, "tokenizer.ggml.model": "none", **values}
    stored = {key: encode(value) for key, value in metadata.items()}
    path.write_bytes(lay_out(stored, {}).header)
    shapes = _wanted(library, path)
    # Scales belong to quantised weights.
    shapes = {
        tensor: shape for tensor, shape in shapes.items() if not re.search(rf"{tiny.without}|(?<!gate_inp\.)scale$", tensor)
    }
    layout = lay_out(stored, {tensor: TensorShape(0, shape) for tensor, shape in shapes.items()})
    random = np.random.default_rng(0)
    with path.open("wb") as file:
        file.write(layout.header)
        for tensor, place in layout.tensors.items():
            file.seek(place.start)
            file.write(_weights(tensor, place.shape, random).tobytes())
        file.truncate(layout.nbytes)


def _wanted(library: Library, path: Path) -> dict[str, tuple[int, ...]]:
    """The shapes of all tensors that a model with this metadata may have."""
    calls = library.calls
    calls.declare(
        {
            "gguf_init_from_file": (C.c_void_p, C.c_char_p, _OnlyMetadata),
            "llama_model_init_from_user": (C.c_void_p, C.c_void_p, _OnWanted, C.c_void_p, library.release.model_params),
            "ggml_n_dims": (C.c_int32, C.c_void_p),
        }
    )
    shapes: dict[str, tuple[int, ...]] = {}

    def on_wanted(tensor: int, _: None) -> None:
        head = C.cast(tensor, C.POINTER(_TensorHead)).contents
        shapes[calls.ggml_get_name(tensor).decode()] = tuple(head.shape[: calls.ggml_n_dims(tensor)])

    metadata = calls.gguf_init_from_file(os.fsencode(path), _OnlyMetadata(True, None))
    model = calls.llama_model_init_from_user(metadata, _OnWanted(on_wanted), None, calls.llama_model_default_params())
    assert model, "the library refuses this metadata"
    calls.llama_model_free(model)
    return shapes


def _weights(name: str, shape: tuple[int, ...], random: np.random.Generator) -> np.ndarray[Any, np.dtype[np.float32]]:
    """Such that scores depend on everything, and nothing drowns."""
    weights = random.standard_normal(shape[::-1], np.float32)
    if len(shape) == 1:
        return 1 + 0.2 * abs(weights) if "norm" in name or "rope" in name else 0.3 * weights
    return weights if name == "token_embd.weight" else weights * np.float32(1.5 / shape[0] ** 0.5)
