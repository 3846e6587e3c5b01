"""Tiny random models of each architecture: the library itself says which tensors it wants."""

import os
import re
import subprocess
import sys
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

import numpy as np

from dsd_engine.llama_cpp.native.library import Library, OnLog, find, open_library
from dsd_engine.weights.gguf.format import TensorShape, Value, encode, lay_out
from testbed.emulation.random_gguf import byte_tokenizer, wanted_tensors

VOCABULARY, CHAT_VOCABULARY, WINDOW = 96, 260, 8
HEAD_SIZE_VARIABLE = "TINY_MODELS_HEAD_SIZE"
HEAD_SIZE, HYBRID_HEAD_SIZE = (int(os.environ.get(HEAD_SIZE_VARIABLE, usual)) for usual in (24, 16))
"""The default sizes of attention heads. CUDA needs larger ones, and a variable reaches the subprocesses that write models."""
F32, Q4_0, I32, F8 = 0, 2, 26, 43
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
LARGE_KV = {**dict.fromkeys(WIDE, 64), "attention.head_count_kv": 4, "context_length": 32_768}
"""A KV cache that outweighs its masks."""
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
    "attention.head_count": 4, "attention.head_count_kv": 2, **dict.fromkeys(WIDE, HEAD_SIZE),
    "rope.freq_base": 10000.0, "attention.layer_norm_rms_epsilon": 1e-5, "attention.layer_norm_epsilon": 1e-5,
}  # fmt: skip


@dataclass(frozen=True, slots=True)
class Tiny:
    """The settings that a family's model needs besides BASE."""

    settings: Mapping[str, Value | None] = field(default_factory=dict)
    layers: int = 5
    architecture: str = ""
    """If it is not the family's name."""
    without: str = r"(?<!probs_b\.)bias|rope_f"
    """Tensors that the loader would take, and that these models do not have."""
    deviation: float = 0.0
    """The deviation of the scores, where a span is not equal to the whole model bit for bit."""
    is_fp8: bool = False
    is_q4_0: bool = False
    """Whether the layers' matrices are in Q4_0. They are then all zero."""
    """Whether matrices are stored as F8_E4M3, with their scales."""
    fuses_qkv: bool = False
    """Whether one matrix gives queries, keys and values. The library names only the separate ones."""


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
    "phi3": Tiny({"attention.sliding_window": WINDOW}, without="bias|rope_f", fuses_qkv=True),
    "phi3-long": Tiny({"rope.scaling.original_context_length": 64}, 5, "phi3", "bias|rope_freqs", fuses_qkv=True),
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


def under(prefix: str, **values: Value) -> dict[str, Value]:
    return {f"{prefix}.{key}": value for key, value in values.items()}


def by_layer(*period: int, layers: int = 8) -> np.ndarray[Any, np.dtype[np.int32]]:
    return np.resize(np.array(period, np.int32), layers)


def hybrid(settings: Mapping[str, Value], layers: int = 8, architecture: str = "") -> Tiny:
    """Mamba layers need an inner size of twice the width, and some biases."""
    heads = under("attention", key_length=HYBRID_HEAD_SIZE, value_length=HYBRID_HEAD_SIZE)
    narrow = {"embedding_length": 64, "rope.dimension_count": 16, **heads}
    without = r"(?<!probs_b)(?<!ssm_dt)(?<!conv1d)(?<!k_norm)\.bias|rope_factors|^cls\."
    if "expert_count" not in settings:
        without += r"|_exps|gate_inp\.|ffw_norm_"
    return Tiny({**narrow, "context_length": 4096, **settings}, layers, architecture, without)


KV_HEADS, RATIOS, INDEXERS = "attention.head_count_kv", "attention.compress_ratios", "attention.indexer.types"
QWEN_EXPERTS = {**EXPERTS, "expert_shared_feed_forward_length": 32}
ROUTED = {key: value for key, value in SHARED.items() if key != "leading_dense_block_count"}
DELTA = under("ssm", conv_kernel=4, inner_size=64, state_size=16, time_step_rank=4, group_count=2)
DELTA["full_attention_interval"] = 4
QWEN35 = {**DELTA, "rope.dimension_sections": np.array([3, 3, 2, 0], np.int32)}
MAMBA = under("ssm", conv_kernel=4, inner_size=128, state_size=16, time_step_rank=8)
MAMBA2 = {**MAMBA, "ssm.group_count": 2}
NO_ATTENTION = {"attention.head_count": 0, KV_HEADS: 0, "feed_forward_length": 0}
NEMOTRON_H = {**MAMBA2, KV_HEADS: by_layer(0, 0, 2, 0), "feed_forward_length": by_layer(0, 96)}
LFM2 = {"shortconv.l_cache": 3, KV_HEADS: by_layer(0, 0, 2)}
KDA = {**LATENT, KV_HEADS: by_layer(0, 0, 0, 1), "ssm.conv_kernel": 4, "kda.head_dim": 16}
INDEXER = under("attention.indexer", head_count=32, key_length=64, top_k=16)
STREAMS = under("hyper_connection", count=4, sinkhorn_iterations=4, epsilon=1e-6)
GLM5 = {**KDA, **INDEXER, **STREAMS, "attention.indexer.kpool": 4, "rope.dimension_count": 0, "attention.key_length": 32}
QWEN4EXP = {
    **QWEN35, **QWEN_EXPERTS, **INDEXER, **under("hyper_connection", count=4, low_rank=16),
    **under("ple", layers=np.array([1], np.int32), ngram_size=3, heads_per_ngram=2, conv_kernel=4, eos_token_id=95),
    "ple.layer_multipliers": np.array([1009, 2003, 3001], np.uint64),
    "ple.head_offsets": np.array([0, 53, 112, 173], np.uint64),
    "ple.head_vocab_sizes": np.array([53, 59, 61, 67], np.uint64), "embedding_length_per_layer_input": 16,
    RATIOS: by_layer(0, 0, 0, 4),
}  # fmt: skip
DEEPSEEK4 = {
    **ROUTED, **INDEXER, **STREAMS, "expert_gating_func": 4, "hash_layer_count": 3, "swiglu_clamp_exp": 10.0,
    **under("attention", head_count_kv=1, key_length=128, value_length=128, q_lora_rank=32, sliding_window=WINDOW),
    **under("attention", output_group_count=2, output_lora_rank=16, compress_rope_freq_base=4e4),
    RATIOS: np.array([0, 0, *[4, 128] * 3, 0], np.int32),
}  # fmt: skip
GEMMA4_E2B = {
    **WINDOWED, PATTERN: slides(8, 4), "embedding_length_per_layer_input": 16, "rope.dimension_count_swa": 16,
    **under("attention", shared_kv_layers=4, key_length_swa=16, value_length_swa=16),
}  # fmt: skip

SLOW: Mapping[str, Tiny] = {
    "qwen35": hybrid(QWEN35),
    "qwen35-mtp": hybrid({**QWEN35, "nextn_predict_layers": 1}, 9, "qwen35"),
    "qwen35moe": hybrid({**QWEN35, **QWEN_EXPERTS, "nextn_predict_layers": 1}, 9),
    "qwen3next": hybrid({**DELTA, **QWEN_EXPERTS}),
    "nemotron_h": hybrid(NEMOTRON_H),
    "nemotron_h_moe": hybrid({**NEMOTRON_H, **ROUTED}),
    "lfm2": hybrid(LFM2),
    "lfm2moe": hybrid({**LFM2, **SHARED}),
    "granitehybrid": hybrid({**MAMBA2, KV_HEADS: by_layer(0, 0, 2, 0), "embedding_scale": 2.0, "residual_scale": 0.5}),
    "jamba": hybrid({**MAMBA, KV_HEADS: by_layer(0, 0, 2, 0)}),
    "falcon-h1": hybrid(MAMBA2),
    "mamba": hybrid({**MAMBA, **NO_ATTENTION}),
    "mamba2": hybrid({**MAMBA2, **NO_ATTENTION}),
    "kimi-linear": hybrid(KDA),
    "qwen4exp": hybrid(QWEN4EXP),
    "glm5-next": hybrid(GLM5),
    "deepseek4": hybrid(DEEPSEEK4),
    "glm-dsa": hybrid({**LATENT, **INDEXER, "context_length": 1 << 20}),
    "deepseek32": hybrid({**LATENT, **INDEXER}),
    "muse-glimmer": hybrid({**WINDOWED, "logit_scale": 1.0}),
    "laguna": hybrid({**SHARED, **WINDOWED, "attention.head_count": by_layer(4, 6, 6, 6)}),
    "hy_v3": hybrid(ROUTED),
    "hy_v4": hybrid({**LATENT, **INDEXER, **STREAMS, "hyper_connection.magnitude": 2.0, INDEXERS: by_layer(1, 0, 1) > 0}),
    "bailingmoe3": hybrid({**KDA, "kda.gate_lower_bound": -0.1}),
    "glm5-next-shared": hybrid({**GLM5, KV_HEADS: by_layer(0, 1), INDEXERS: by_layer(1, 1, 1, 0) > 0}, 8, "glm5-next"),
    "gemma4-e2b": hybrid(GEMMA4_E2B, architecture="gemma4"),
}
"""Families with unusual caches. `make faults-gguf` also runs each of them on random token trees."""

DEEPSEEK41 = {
    **DEEPSEEK4, **{key: value for key, value in QWEN4EXP.items() if key.startswith(("ple.", "embedding_length_per"))},
    **under("engram", pad_token_id=2, token_map=np.arange(CHAT_VOCABULARY, dtype=np.int32) % 61), "hash_layer_count": 0,
    **under("attention.indexer", candidate_source_layer=np.int32(6), candidate_top_k_blocks=5, candidate_block_size=4),
    "attention.indexer.source_layers": np.array([1, 3, 4, 6, 7, 8], np.int32),
    "attention.kv_source_layers": np.array([1, 3, 6, 8], np.int32), RATIOS: np.array([0, *[2] * 5, *[1] * 4, 0], np.int32),
}  # fmt: skip
INKLING2 = {
    **EXPERTS, **WINDOWED, PATTERN: slides(6, 3), KV_HEADS: by_layer(2, 2, 1, layers=6), "shortconv.l_cache": 4,
    **under("attention", qk_clip=4.0, relative_length=8, relative_extent=16, relative_clip=2.0),
    **under("attention", log_scale_floor=16, log_scale_alpha=0.1), **under("activation", situ_beta=4.0, situ_linear_beta=25.0),
    "attn_res.block_size": 2, "vocab_size_unpadded": VOCABULARY,
}  # fmt: skip
INKLING2_LOOP = {
    **INKLING2, **under("loop", start=2, end=6, count=3, gate_rank=8, varying=True), PATTERN: slides(8, 3),
    KV_HEADS: by_layer(2, 2, 1), "attention.head_count": by_layer(4, 4, 2), "rope.dimension_count": 0,
    **under("attention", key_length=32, value_length=32, key_length_swa=16, value_length_swa=16),
    "expert_weights_scale": 1.5, "final_logit_softcapping": 30.0,
}  # fmt: skip
LFM3 = {
    **WINDOWED, **WIDE, "shortconv.l_cache": 3, KV_HEADS: by_layer(0, 2, 0, 2, 2, 0, 0, 2, 0, 2, layers=10),
    PATTERN: by_layer(0, 1, 0, 0, 1, 0, 0, 1, 0, 0, layers=10) > 0,
}  # fmt: skip
MISTRAL_LARGE4 = {
    **LATENT, **INDEXER, INDEXERS: by_layer(1, 0, 1, 1, 1, 1, 1, 1) > 0, "final_logit_softcapping": 30.0,
    **under("attention", rope_pattern=by_layer(1, 1, 0, 1, 0, 1, 0, 0), kv_source_map=by_layer(0, 1, 2, 3, 2, 5, 6, 6)),
}  # fmt: skip
SINCE_1_0: Mapping[str, Tiny] = {
    # llama.cpp merges the streams with another kernel at a span's end than inside it.
    "deepseek41": replace(hybrid(DEEPSEEK41, 10), without="rope_f", deviation=0.005),
    "inkling2": hybrid(INKLING2, 6),
    "inkling2_loop": hybrid(INKLING2_LOOP),
    "lfm3": hybrid(LFM3, 10),
    "mistral-large4": replace(hybrid(MISTRAL_LARGE4), without="rope_factors"),
    "flint": hybrid({**SHARED, **WINDOWED, PATTERN: slides(8, 4, 3), "attention.rope_pattern": by_layer(0, *[1] * 6, 0) > 0}),
    "kolibri1": hybrid({**ROUTED, **WINDOWED, PATTERN: by_layer(0, 1, 1, 1, 1, layers=6) > 0}, 6),
}
"""Families that the pinned llama.cpp lacks."""
UNLISTED: Mapping[str, Tiny] = {"olmo": Tiny(), "smallthinker": Tiny({**EXPERTS, "expert_gating_func": 1})}
LARGE = {
    "embedding_length": 1024, "context_length": 16_384,
    **under("attention", sliding_window=512, key_length=128, value_length=128, key_length_swa=128, value_length_swa=128),
}  # fmt: skip
LARGE_EXPERTS = {"expert_count": 32, "expert_feed_forward_length": 512}
PHI4 = {"embedding_length": 128, "rope.dimension_count": 64}
PHI4 |= under("attention", key_length=64, value_length=64, head_count=2, head_count_kv=1)
VARIANTS: Mapping[str, Tiny] = {
    "gemma3-long": Tiny({"attention.sliding_window": 1024, PATTERN: slides(3, 3), "context_length": 8192}, 3, "gemma3"),
    "inkling2-long": hybrid({**INKLING2, "attention.sliding_window": 3072, PATTERN: slides(2, 2), KV_HEADS: 1}, 2, "inkling2"),
    "inkling2_loop-large": hybrid({**INKLING2_LOOP, **LARGE, **LARGE_EXPERTS}, architecture="inkling2_loop"),
    "lfm3-large": hybrid({**LFM3, **LARGE, "feed_forward_length": 7680}, 10, "lfm3"),
    "lfm3-tied": replace(hybrid(LFM3, 10, "lfm3"), without=r"bias|post_\w+_norm|^output.weight"),
    "qwen3moe-fp8": Tiny(EXPERTS, architecture="qwen3moe", is_fp8=True),
    "qwen3moe-wide": Tiny({**EXPERTS, **WIDE}, architecture="qwen3moe"),
    "qwen35-wide": hybrid({**QWEN35, **WIDE}, architecture="qwen35"),
    "qwen35-long": hybrid({**QWEN35, "full_attention_interval": 2, "context_length": 32_768}, 4, "qwen35"),
    "llama-wide-long": Tiny(LARGE_KV, 8, "llama"),
    "llama-wide-long-q4": Tiny(LARGE_KV, 8, "llama", is_q4_0=True),
    "qwen35-wide-long": hybrid({**QWEN35, **LARGE_KV, "full_attention_interval": 2}, 16, "qwen35"),
    "phi4": Tiny(PHI4, 40, "phi3", "bias|rope_f", fuses_qkv=True),
    "qwen3-1024": Tiny({"embedding_length": 1024}, 6, "qwen3"),
    "qwen35-1024": hybrid({**QWEN35, "embedding_length": 1024, "full_attention_interval": 2}, 6, "qwen35"),
}
"""Sliding windows, a context and hidden states of real size, and heads that are wide enough for a quantised KV cache."""
ALL = {**TINY, **SLOW, **SINCE_1_0, **UNLISTED, **VARIANTS}


def write(name: str, path: Path, *, chat: bool = False, hollow: bool = False) -> Path:
    """Write a family's model in a subprocess. With `chat` it has a tokenizer, and greedy answers are endless printable text.

    A `hollow` model has holes for weights, which suffices for the virtual GPU.
    """
    module = "tests.engine.weights.gguf.tiny_models"
    command = [sys.executable, "-m", module, name, str(path), *(["chat"] if chat else []), *(["hollow"] if hollow else [])]
    subprocess.run(command, cwd=Path(__file__).resolve().parents[4], check=True)
    return path


def make(library: Library, name: str, path: Path, *, chat: bool = False, hollow: bool = False) -> None:
    """Write a family's model. Only in a process that may end: the library's asserts end it."""
    tiny = ALL[name]
    architecture = tiny.architecture or name
    settings = {**BASE, "block_count": tiny.layers, **tiny.settings}
    values = {
        key if key.startswith("xielu.") else f"{architecture}.{key}": value
        for key, value in settings.items()
        if value is not None
    }
    metadata = {"general.architecture": architecture, "tokenizer.ggml.model": "none", **values}
    if chat:
        metadata |= {**byte_tokenizer(CHAT_VOCABULARY), f"{architecture}.vocab_size": CHAT_VOCABULARY}
        if (unpadded := f"{architecture}.vocab_size_unpadded") in metadata:
            metadata |= {unpadded: CHAT_VOCABULARY, f"{architecture}.vocab_size": CHAT_VOCABULARY + 28}
    stored = {key: encode(value) for key, value in metadata.items()}
    path.write_bytes(lay_out(stored, {}).header)
    shapes = wanted_tensors(library, path)
    # Scales belong to quantised weights.
    shapes = {
        tensor: shape for tensor, shape in shapes.items() if not re.search(rf"{tiny.without}|(?<!gate_inp\.)scale$", tensor)
    }
    for layer in range(tiny.layers) if tiny.fuses_qkv else ():
        separate = [shapes.pop(f"blk.{layer}.attn_{part}.weight") for part in "qkv"]
        shapes[f"blk.{layer}.attn_qkv.weight"] = separate[0][0], sum(rows for _, rows in separate)
    tensors = {tensor: TensorShape(I32 if "tid2eid" in tensor else F32, shape) for tensor, shape in shapes.items()}
    for tensor, shape in shapes.items() if tiny.is_fp8 else ():
        if len(shape) > 1 and not re.search("gate_inp|token_embd", tensor):
            tensors |= {tensor: TensorShape(F8, shape), tensor.replace("weight", "scale"): TensorShape(F32, shape[2:] or (1,))}
    for tensor, shape in shapes.items() if tiny.is_q4_0 else ():
        if len(shape) > 1 and tensor.startswith("blk."):
            tensors[tensor] = TensorShape(Q4_0, shape)
    layout = lay_out(stored, tensors)
    random = np.random.default_rng(0)
    with path.open("wb") as file:
        file.write(layout.header)
        for tensor, place in () if hollow else layout.tensors.items():
            if place.type == Q4_0:
                continue
            file.seek(place.start)
            weights = _weights(tensor, place.shape, random, gain=1.0 if name in SLOW or name in SINCE_1_0 else 1.5)
            if architecture == "gemma4" and "attn_q_norm" in tensor:  # its attention is unscaled, and would amplify rounding
                weights /= 4
            if chat and tensor == "output.weight":
                weights[:32] = weights[127:] = 0
            if place.type == F8:  # a sign, and a magnitude of up to 1
                weights = random.integers(0x38, size=weights.shape, dtype=np.uint8) | np.uint8(0x80) * (weights < 0)
            file.write(weights.tobytes())
        file.truncate(layout.nbytes)


def _weights(name: str, shape: tuple[int, ...], random: np.random.Generator, gain: float = 1.5) -> np.ndarray[Any, Any]:
    """Return weights with which the scores depend on everything, and nothing drowns."""
    weights = random.standard_normal(shape[::-1], np.float32)
    if "tid2eid" in name:  # the experts of each token id
        return np.argsort(random.random((shape[1], 4)))[:, : shape[0]].astype(np.int32)
    if name.endswith("ssm_a"):  # states decay slowly, so that a wrong one shows
        return -0.05 * abs(weights)
    if "_norm" in name and len(shape) > 1:  # a norm for each group or residual stream
        return 1 + 0.2 * abs(weights)
    if len(shape) == 1:
        return 1 + 0.2 * abs(weights) if "norm" in name or "rope" in name else 0.3 * weights
    return weights if name == "token_embd.weight" else weights * np.float32(gain / shape[0] ** 0.5)


if __name__ == "__main__":
    errors = OnLog(lambda level, text, _: os.write(2, text) if level == 4 else None)
    make(open_library(find(), errors), sys.argv[1], Path(sys.argv[2]), **dict.fromkeys(sys.argv[3:], True))
