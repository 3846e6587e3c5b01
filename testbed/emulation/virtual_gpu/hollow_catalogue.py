"""Hollow files of true size, under the names that the catalogue's models, heads, projectors and drafters have on the hub.

Shapes and tensor types are the published ones, except that Qwen3.8's types are chosen to match its files' sizes, and
MiniMax M2.7 has the tensors of M2. The vocabularies are generated. The DFlash and EAGLE-3 heads have only their large
tensors, so they can be planned but not loaded.
"""

import re
from collections.abc import Callable, Mapping
from dataclasses import replace
from functools import cache, partial

import numpy as np

from dsd_engine.weights.gguf.format import TensorShape, Value, encode
from testbed.emulation.virtual_gpu.hollow_file import HollowFile
from testbed.emulation.virtual_gpu.hollow_model import F32, MODELS, Q4_K, Q6_K, Q8_0, HollowModel
from testbed.emulation.virtual_gpu.vocabulary import GEMMA4, QWEN3, SMOLLM2

F16, Q4_0, Q5_1, Q5_K, IQ3_S, IQ4_XS, BF16 = 1, 2, 7, 13, 21, 23, 30
QWEN_MOE, GEMMA, GPT_OSS = "Qwen3.6-35B-A3B", "gemma-4-26B-A4B-it", "gpt-oss-120b"
GEMMA_WIDTH, GEMMA_LAYERS = 2816, 30
SMALL_REPOSITORY = "bartowski/SmolLM2-135M-Instruct-GGUF"
"""This repository stands in for the catalogue's `smollm2`, which is converted from a checkpoint with real weights."""

Files = Mapping[str, HollowFile]
Shapes = Mapping[str, tuple[int, ...]]
Tensors = Mapping[str, TensorShape]


@cache
def files_of(repository: str) -> Files:
    """Return a repository's files by name; none if it is not among REPOSITORIES."""
    return REPOSITORIES[repository]() if repository in REPOSITORIES else {}


def _file(metadata: Mapping[str, bytes], tensors: Tensors, *, is_drafter: bool = False) -> HollowFile:
    """Return a file with its tensors in the order of llama-quantize."""

    def place(name: str) -> tuple[int, str]:
        return int(name.split(".")[1]) if name.startswith("blk.") else -1, name

    return HollowFile.of(metadata, {name: tensors[name] for name in sorted(tensors, key=place)}, is_drafter=is_drafter)


def _encoded(prefix: str, values: Mapping[str, Value]) -> dict[str, bytes]:
    return {f"{prefix}.{key}": encode(value) for key, value in values.items()}


def _weights(shapes: Shapes, matrix_type: int = Q8_0, prefix: str = "") -> dict[str, TensorShape]:
    return {f"{prefix}{name}.weight": TensorShape(matrix_type if shape[1:] else F32, shape) for name, shape in shapes.items()}


def _retyped(tensors: Tensors, types: Mapping[str, int]) -> dict[str, TensorShape]:
    """Give each quantised tensor the type of the first pattern that occurs in its name, if any does."""
    retyped = dict(tensors)
    for name, tensor in tensors.items():
        matching = [kind for pattern, kind in types.items() if re.search(pattern, name)]
        if matching and tensor.type != F32:
            retyped[name] = TensorShape(matching[0], tensor.shape)
    return retyped


def _dense_layer(inputs: int, width: int, queries: int, keys: int, inner: int) -> dict[str, tuple[int, ...]]:
    return {
        "attn_norm": (width,), "attn_q": (inputs, queries), "attn_k": (inputs, keys), "attn_v": (inputs, keys),
        "attn_output": (queries, width),
        "ffn_norm": (width,), "ffn_gate": (width, inner), "ffn_up": (width, inner), "ffn_down": (inner, width),
    }  # fmt: skip


def _one_model(name: str, quantisation: str, model: HollowModel, types: Mapping[str, int] | None = None) -> Files:
    file = _file(model.metadata(name), _retyped(model.tensors(), types or {}), is_drafter=model.is_drafter)
    return {f"{name}-{quantisation}.gguf": file}


def _qwen_dense() -> Files:
    name, model = "Qwen3.8-27B", MODELS["Qwen3.5-27B-MTP"]
    usual = {"ffn_down": Q4_K, "ssm_out|attn_qkv|attn_gate": Q5_K, "alpha|beta": Q8_0}
    smaller = {"^output": Q5_K, "embd": Q4_K, "attn_v": Q6_K, "alpha|beta|eh_proj": Q8_0, "ffn_gate": IQ3_S, "": IQ4_XS}
    return {**_one_model(name, "UD-Q4_K_M", model, usual), **_one_model(name, "UD-IQ4_XS", model, smaller)}


def _qwen_moe() -> Files:
    types = {r"^output|(34|38|39)\.ffn_down_exps": Q6_K, "down_exps": Q5_K, "_exps": Q4_K, "alpha|beta": F32, "": Q8_0}
    model = replace(MODELS[QWEN_MOE], mtp_layers=0)
    return {**_one_model(QWEN_MOE, "UD-Q4_K_M", model, types), "mmproj-F16.gguf": _qwen_projector(model.width)}


def _qwen_moe_heads() -> Files:
    """The MTP layer is published with the embedding and the LM head, beside another copy of the model."""
    model = MODELS[QWEN_MOE]
    metadata = model.metadata(QWEN_MOE)
    head = {name: tensor for name, tensor in model.tensors().items() if not re.match(rf"blk\.(?!{model.layers}\.)", name)}
    types = {"Q4_0": Q4_0, "Q8_0": Q8_0, "BF16": BF16}
    heads = {f"mtp-{QWEN_MOE}-{label}.gguf": _file(metadata, _retyped(head, {"": kind})) for label, kind in types.items()}
    return {**_one_model(QWEN_MOE, "Q4_K_M", replace(model, mtp_layers=0)), **heads}


def _qwen_projector(model_width: int) -> HollowFile:
    width, inner, layers, patch = 1152, 4304, 27, (16, 16, 3, 1152)
    layer: Shapes = {
        "ln1": (width,), "attn_qkv": (width, 3 * width), "attn_out": (width, width),
        "ln2": (width,), "ffn_up": (width, inner), "ffn_down": (inner, width),
    }  # fmt: skip
    shapes = {f"v.blk.{index}.{name}": shape for index in range(layers) for name, shape in layer.items()}
    shapes |= {"mm.0": (4 * width, 4 * width), "mm.2": (4 * width, model_width), "v.post_ln": (width,), "v.patch_embd": patch}
    tensors = _weights(shapes, F16) | {f"{name}.bias": TensorShape(F32, shape[-1:]) for name, shape in shapes.items()}
    tensors |= {"v.patch_embd.weight.1": TensorShape(F16, patch), "v.position_embd.weight": TensorShape(F32, (width, 2304))}
    vision: dict[str, Value] = {
        "image_size": 768, "patch_size": 16, "spatial_merge_size": 2, "projection_dim": model_width,
        "embedding_length": width, "feed_forward_length": inner, "block_count": layers,
        "attention.head_count": 16, "attention.layer_norm_epsilon": 1e-6, "is_deepstack_layers": np.zeros(layers, bool),
        "image_mean": np.full(3, 0.5, np.float32), "image_std": np.full(3, 0.5, np.float32),
    }  # fmt: skip
    metadata = _encoded("general", {"architecture": "clip", "type": "mmproj"}) | _encoded("clip.vision", vision)
    metadata |= _encoded("clip", {"projector_type": "qwen3vl_merger", "has_vision_encoder": True, "use_gelu": True})
    return _file(metadata, tensors)


def _coder() -> Files:
    """Qwen2.5 has biases where Qwen3 has norms."""
    model = HollowModel("qwen2", QWEN3, 28, 1536, 12, 2, 128, 8960, 32_768, is_drafter=True, types=(Q8_0, Q8_0))
    tensors = model.tensors()
    for name in [name for name in tensors if re.search(r"attn_[qkv]\.", name)]:
        tensors[name.replace("weight", "bias")] = TensorShape(F32, tensors[name].shape[1:])
    tensors = {name: tensor for name, tensor in tensors.items() if not re.search("attn_[qk]_norm", name)}
    return {"qwen2.5-coder-1.5b-q8_0.gguf": _file(model.metadata("Qwen2.5 Coder 1.5B"), tensors)}


def _gemma_model(types: Mapping[str, int]) -> HollowFile:
    width, slides = GEMMA_WIDTH, np.arange(GEMMA_LAYERS) % 6 < 5
    own: dict[str, Value] = {
        "block_count": GEMMA_LAYERS, "context_length": 262_144, "embedding_length": width, "feed_forward_length": 2112,
        "expert_count": 128, "expert_used_count": 8, "expert_feed_forward_length": 704,
        "embedding_length_per_layer_input": 0, "final_logit_softcapping": 30.0,
        "rope.freq_base": 1e6, "rope.freq_base_swa": 1e4, "rope.dimension_count": 512, "rope.dimension_count_swa": 256,
    }  # fmt: skip
    attention: dict[str, Value] = {
        "head_count": 16, "head_count_kv": np.where(slides, 8, 2).astype(np.int32), "layer_norm_rms_epsilon": 1e-6,
        "key_length": 512, "value_length": 512, "key_length_swa": 256, "value_length_swa": 256,
        "sliding_window": 1024, "sliding_window_pattern": slides, "shared_kv_layers": 0,
    }  # fmt: skip
    metadata = _encoded("general", {"architecture": "gemma4", "name": GEMMA})
    metadata |= _encoded("gemma4", own) | _encoded("gemma4.attention", attention)
    metadata |= {key: encode(value) for key, value in GEMMA4.metadata().items()}
    tensors = _weights({"token_embd": (width, GEMMA4.size), "output_norm": (width,), "rope_freqs": (256,)})
    for layer in range(GEMMA_LAYERS):
        tensors |= _gemma_layer(f"blk.{layer}.", slides=bool(slides[layer]))
    return _file(metadata, _retyped(tensors, {"gate_inp": F32, **types}))


def _gemma_layer(prefix: str, *, slides: bool) -> dict[str, TensorShape]:
    width, (head_size, kv_heads) = GEMMA_WIDTH, (256, 8) if slides else (512, 2)
    norms = "post_attention_norm", "post_ffw_norm", "post_ffw_norm_1", "post_ffw_norm_2", "pre_ffw_norm_2"
    shapes = _dense_layer(width, width, 16 * head_size, kv_heads * head_size, 2112) | dict.fromkeys(norms, (width,))
    shapes |= {"attn_q_norm": (head_size,), "attn_k_norm": (head_size,), "layer_output_scale": (1,)}
    shapes |= {"ffn_gate_inp": (width, 128), "ffn_gate_up_exps": (width, 1408, 128), "ffn_down_exps": (704, width, 128)}
    if not slides:  # Its keys are also its values.
        del shapes["attn_v"]
    scales = {"ffn_gate_inp": width, "ffn_down_exps": 128}
    return _weights(shapes, prefix=prefix) | {f"{prefix}{name}.scale": TensorShape(F32, (n,)) for name, n in scales.items()}


def _gemma() -> Files:
    return {f"{GEMMA}-UD-Q4_K_M.gguf": _gemma_model({"up_exps": Q4_K, r"29\.ffn_down_exps": Q8_0, "down_exps": Q5_1})}


def _head_metadata(architecture: str, width: int, heads: int, head_size: int, layers: int, taps: list[int]) -> dict[str, bytes]:
    own: dict[str, Value] = {
        "embedding_length": width, "block_count": layers, "context_length": 131_072, "target_layers": np.array(taps, np.int32),
        "attention.head_count": heads, "attention.head_count_kv": 8,
        "attention.key_length": head_size, "attention.value_length": head_size,
    }  # fmt: skip
    return {"general.architecture": encode(architecture)} | _encoded(architecture, own)


def _gemma_head() -> Files:
    width, layers, taps = GEMMA_WIDTH, 5, [2, 7, 12, 18, 23, 28]
    metadata = _head_metadata("dflash", width, 32, 128, layers, taps) | {"tokenizer.ggml.mask_token_id": encode(4)}
    windows: dict[str, Value] = {"attention.sliding_window": 2048, "attention.sliding_window_pattern": np.arange(layers) < 4}
    metadata |= _encoded("dflash", {"block_size": 16, **windows})
    tensors = _weights({"fc": (len(taps) * width, width)})
    for layer in range(layers):
        tensors |= _weights(_dense_layer(width, width, 4096, 1024, 5632), prefix=f"blk.{layer}.")
    return {f"{GEMMA}-Q4_0.gguf": _gemma_model({"": Q4_0}), f"dflash-{GEMMA}-Q8_0.gguf": _file(metadata, tensors)}


def _gpt_oss() -> Files:
    model, taps = MODELS["gpt-oss-120B"], [24, 30, 36]
    width = model.width
    metadata = _head_metadata("eagle3", width, 64, 64, 1, taps) | _encoded("eagle3", {"target_hidden_size": width})
    tensors = _weights(_dense_layer(2 * width, width, 4096, 512, 16_384), prefix="blk.0.")
    tensors |= _weights({"fc": (len(taps) * width, width), "output": (width, model.vocabulary.size)})
    return {**_one_model(GPT_OSS, "MXFP4", model), f"eagle3-{GPT_OSS}-Q8_0.gguf": _file(metadata, tensors)}


_SMOLLM2 = HollowModel("llama", SMOLLM2, 30, 576, 9, 3, 64, 1536, 8192, is_drafter=True, types=(Q8_0, Q8_0))
REPOSITORIES: Mapping[str, Callable[[], Files]] = {
    f"unsloth/{QWEN_MOE}-GGUF": _qwen_moe,
    f"ggml-org/{QWEN_MOE}-GGUF": _qwen_moe_heads,
    "unsloth/Qwen3.8-27B-GGUF": _qwen_dense,
    f"unsloth/{GEMMA}-GGUF": _gemma,
    f"ggml-org/{GEMMA}-GGUF": _gemma_head,
    f"ggml-org/{GPT_OSS}-GGUF": _gpt_oss,
    "Qwen/Qwen3-8B-GGUF": partial(_one_model, "Qwen3-8B", "Q4_K_M", MODELS["Qwen3-8B"]),
    "bartowski/Llama-3.3-70B-Instruct-GGUF": partial(_one_model, "Llama-3.3-70B-Instruct", "Q4_K_M", MODELS["Llama-3.3-70B"]),
    SMALL_REPOSITORY: partial(_one_model, "SmolLM2-135M-Instruct", "Q8_0", _SMOLLM2),
    "unsloth/Qwen3-Coder-30B-A3B-Instruct-GGUF": partial(
        _one_model, "Qwen3-Coder-30B-A3B-Instruct", "Q4_K_M", replace(MODELS["Qwen3-30B-A3B"], context=262_144)
    ),
    "unsloth/MiniMax-M2.7-GGUF": partial(_one_model, "MiniMax-M2.7", "UD-Q4_K_M", MODELS["MiniMax-M2"]),
    "ggml-org/Qwen2.5-Coder-1.5B-Q8_0-GGUF": _coder,
    "unsloth/Qwen3.5-0.8B-GGUF": partial(_one_model, "Qwen3.5-0.8B", "Q8_0", MODELS["Qwen3.5-0.8B"]),
    "Qwen/Qwen3-0.6B-GGUF": partial(_one_model, "Qwen3-0.6B", "Q8_0", MODELS["Qwen3-0.6B"]),
}
