"""A model with random weights in the usual quantised types. The toy model is too narrow for them, and too small to time."""

import math
from pathlib import Path

import numpy as np

from dsd_engine.weights.gguf.format import TENSOR_TYPES, TensorShape, Value, encode, lay_out

LAYERS, HEADS, KV_HEADS, VOCABULARY = 2, 16, 4, 512
F32, Q8_0, Q4_K, Q6_K = 0, 8, 12, 14
BLOCK_SCALES = {Q8_0: {0: 1 / 74}, Q4_K: {0: 1 / 258, 2: 7.5 / 258}, Q6_K: {208: 1 / 1370}}
"""The float16 scales of a block by byte offset, with which its other, random bytes give weights of mean 0 and variance 1."""


def write_random_model(path: Path, width: int) -> None:
    """Write a Llama of `LAYERS` layers as a GGUF file. As in Q4_K_M, most of its weights are Q4_K, and the others Q6_K."""
    settings: dict[str, Value] = {
        "general.architecture": "llama",
        "tokenizer.ggml.model": "none",
        "llama.vocab_size": VOCABULARY,
        "llama.block_count": LAYERS,
        "llama.context_length": 512,
        "llama.embedding_length": width,
        "llama.feed_forward_length": 2 * width,
        "llama.attention.head_count": HEADS,
        "llama.attention.head_count_kv": KV_HEADS,
        "llama.attention.layer_norm_rms_epsilon": 1e-5,
    }
    layout = lay_out({key: encode(value) for key, value in settings.items()}, _tensors(width))
    random = np.random.default_rng(0)
    with path.open("wb") as file:
        file.write(layout.header)
        for tensor in layout.tensors.values():
            file.seek(tensor.start)
            file.write(_weights(tensor, random))
        file.truncate(layout.nbytes)


def _tensors(width: int) -> dict[str, TensorShape]:
    norm, kv_width = TensorShape(F32, (width,)), width * KV_HEADS // HEADS
    ends = TensorShape(Q6_K, (width, VOCABULARY))
    tensors = {"token_embd.weight": ends, "output_norm.weight": norm, "output.weight": ends}
    for layer in range(LAYERS):
        of_layer = {
            "attn_norm": norm,
            "attn_q": TensorShape(Q4_K, (width, width)),
            "attn_k": TensorShape(Q8_0, (width, kv_width)),  # the type of drafters
            "attn_v": TensorShape(Q6_K, (width, kv_width)),
            "attn_output": TensorShape(Q4_K, (width, width)),
            "ffn_norm": norm,
            "ffn_gate": TensorShape(Q4_K, (width, 2 * width)),
            "ffn_up": TensorShape(Q4_K, (width, 2 * width)),
            "ffn_down": TensorShape(Q6_K if layer % 2 else Q4_K, (2 * width, width)),
        }
        tensors |= {f"blk.{layer}.{name}.weight": tensor for name, tensor in of_layer.items()}
    return tensors


def _weights(tensor: TensorShape, random: np.random.Generator) -> bytes:
    if tensor.type == F32:
        return np.ones(tensor.shape, "<f4").tobytes()
    blocks = random.integers(256, size=tensor.nbytes, dtype=np.uint8).reshape(-1, TENSOR_TYPES[tensor.type].nbytes)
    for offset, scale in BLOCK_SCALES[tensor.type].items():
        blocks[:, offset : offset + 2] = np.array([scale / math.sqrt(tensor.shape[0])], "<f2").view(np.uint8)
    return blocks.tobytes()
