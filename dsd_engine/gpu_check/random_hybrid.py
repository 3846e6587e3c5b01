"""A tiny Qwen3.5 with random weights and an MTP layer, for testing a device's recurrent kernels and a draft head's steps.

Its attention heads have sizes that GPUs support.
"""

from pathlib import Path

import numpy as np
from numpy.typing import NDArray

from dsd_engine.weights.gguf.format import TensorShape, Value, encode, lay_out

F32 = 0
LAYERS, ATTENTION_INTERVAL, WIDTH = 4, 2, 128
HEADS, KV_HEADS, HEAD_SIZE = 2, 1, 64
KEY_HEADS, VALUE_HEADS, STATE_SIZE, CONV_KERNEL = 1, 2, 128, 4
"""The sizes of the recurrent layers."""
DECAY_RATE = 0.05
"""States fade slowly, so that a wrong one shows many tokens later."""

Shape = tuple[int, ...]


def write_random_hybrid(path: Path, vocab_size: int) -> None:
    settings: dict[str, Value] = {
        "vocab_size": vocab_size,
        "block_count": LAYERS + 1,
        "nextn_predict_layers": 1,
        "context_length": 4096,
        "embedding_length": WIDTH,
        "feed_forward_length": WIDTH,
        "full_attention_interval": ATTENTION_INTERVAL,
        "attention.head_count": HEADS,
        "attention.head_count_kv": KV_HEADS,
        "attention.key_length": HEAD_SIZE,
        "attention.value_length": HEAD_SIZE,
        "attention.layer_norm_rms_epsilon": 1e-5,
        "rope.dimension_count": HEAD_SIZE,
        "rope.dimension_sections": np.array([11, 11, 10, 0], np.int32),
        "ssm.conv_kernel": CONV_KERNEL,
        "ssm.inner_size": VALUE_HEADS * STATE_SIZE,
        "ssm.state_size": STATE_SIZE,
        "ssm.time_step_rank": VALUE_HEADS,
        "ssm.group_count": KEY_HEADS,
    }
    metadata = {"general.architecture": encode("qwen35"), "tokenizer.ggml.model": encode("none")}
    metadata |= {f"qwen35.{key}": encode(value) for key, value in settings.items()}
    shapes: dict[str, Shape] = {"token_embd.weight": (WIDTH, vocab_size), "output_norm.weight": (WIDTH,)}
    shapes["output.weight"] = WIDTH, vocab_size
    for layer in range(LAYERS + 1):
        shapes |= {f"blk.{layer}.{name}": shape for name, shape in _layer_shapes(layer).items()}
    layout = lay_out(metadata, {name: TensorShape(F32, shape) for name, shape in shapes.items()})
    random = np.random.default_rng(0)
    with path.open("wb") as file:
        file.write(layout.header)
        for name, tensor in layout.tensors.items():
            file.seek(tensor.start)
            file.write(_weights(name, tensor.shape, random).astype("<f4").tobytes())
        file.truncate(layout.nbytes)


def _layer_shapes(layer: int) -> dict[str, Shape]:
    shapes: dict[str, Shape] = {"attn_norm.weight": (WIDTH,), "post_attention_norm.weight": (WIDTH,)}
    shapes |= {f"ffn_{name}.weight": (WIDTH, WIDTH) for name in ("gate", "up", "down")}
    if layer == LAYERS:
        shapes |= {"nextn.enorm.weight": (WIDTH,), "nextn.hnorm.weight": (WIDTH,), "nextn.eh_proj.weight": (2 * WIDTH, WIDTH)}
    if layer == LAYERS or (layer + 1) % ATTENTION_INTERVAL == 0:
        return shapes | {
            "attn_q.weight": (WIDTH, 2 * HEADS * HEAD_SIZE),  # queries and their gates
            "attn_k.weight": (WIDTH, KV_HEADS * HEAD_SIZE),
            "attn_v.weight": (WIDTH, KV_HEADS * HEAD_SIZE),
            "attn_output.weight": (HEADS * HEAD_SIZE, WIDTH),
            "attn_q_norm.weight": (HEAD_SIZE,),
            "attn_k_norm.weight": (HEAD_SIZE,),
        }
    values = VALUE_HEADS * STATE_SIZE
    channels = 2 * KEY_HEADS * STATE_SIZE + values
    return shapes | {
        "attn_qkv.weight": (WIDTH, channels),
        "attn_gate.weight": (WIDTH, values),
        "ssm_conv1d.weight": (CONV_KERNEL, channels),
        "ssm_dt.bias": (VALUE_HEADS,),
        "ssm_a": (VALUE_HEADS,),
        "ssm_beta.weight": (WIDTH, VALUE_HEADS),
        "ssm_alpha.weight": (WIDTH, VALUE_HEADS),
        "ssm_norm.weight": (STATE_SIZE,),
        "ssm_out.weight": (values, WIDTH),
    }


def _weights(name: str, shape: Shape, random: np.random.Generator) -> NDArray[np.floating]:
    if name.endswith("ssm_a"):
        return np.full(shape, -DECAY_RATE)
    if len(shape) == 1:
        return np.ones(shape)
    deviation = 1.0 if name == "token_embd.weight" else shape[0] ** -0.5
    return random.normal(0, deviation, shape[::-1])
