"""Sparse GGUF files with the headers of large models. They take no disk space, and can be planned but not loaded."""

from collections.abc import Mapping
from pathlib import Path

import numpy as np

from dsd_core.gguf.format import TensorShape, Value, encode, lay_out

Q4_K, Q6_K = 12, 14
Shapes = Mapping[str, tuple[int, ...]]


def write_header(path: Path, architecture: str, vocab_size: int, settings: Mapping[str, Value], layers: list[Shapes]) -> Path:
    values = {"block_count": len(layers), "context_length": 131_072, **settings}
    metadata = {f"{architecture}.{key}": value for key, value in values.items()} | {"general.architecture": architecture}
    outer = TensorShape(Q6_K, (settings["embedding_length"], vocab_size))
    tensors = {"token_embd.weight": outer, "output.weight": outer, "output_norm.weight": TensorShape(0, outer.shape[:1])}
    for number, layer in enumerate(layers):
        tensors |= {f"blk.{number}.{name}.weight": TensorShape(Q4_K, shape) for name, shape in layer.items()}
    layout = lay_out({key: encode(value) for key, value in metadata.items()}, tensors)
    with path.open("wb") as file:
        file.write(layout.header)
        file.truncate(layout.nbytes)
    return path


def attention(width: int, heads: int, kv_heads: int, head_size: int) -> tuple[dict[str, Value], Shapes]:
    settings = {"head_count": heads, "head_count_kv": kv_heads, "key_length": head_size, "value_length": head_size}
    query, key = (width, heads * head_size), (width, kv_heads * head_size)
    shapes = {"attn_q": query, "attn_k": key, "attn_v": key, "attn_output": query[::-1]}
    return {"embedding_length": width, **{f"attention.{name}": value for name, value in settings.items()}}, shapes


def mlp(width: int, inner: int) -> Shapes:
    return {"ffn_gate": (width, inner), "ffn_up": (width, inner), "ffn_down": (inner, width)}


def llama_70b(folder: Path) -> Path:
    settings, shapes = attention(8192, 64, 8, 128)
    settings["feed_forward_length"] = 28_672
    return write_header(folder / "llama.gguf", "llama", 128_256, settings, [{**shapes, **mlp(8192, 28_672)}] * 80)


def gemma3_27b(folder: Path) -> Path:
    settings, shapes = attention(5376, 32, 16, 128)
    settings |= {"feed_forward_length": 21_504, "attention.sliding_window": 1024}
    return write_header(folder / "gemma3.gguf", "gemma3", 262_144, settings, [{**shapes, **mlp(5376, 21_504)}] * 62)


def qwen3_30b_a3b(folder: Path) -> Path:
    settings, shapes = attention(2048, 32, 4, 128)
    settings |= {"expert_count": 128, "expert_used_count": 8, "expert_feed_forward_length": 768}
    experts = {f"{name}_exps": (*shape, 128) for name, shape in mlp(2048, 768).items()}
    return write_header(folder / "qwen3moe.gguf", "qwen3moe", 151_936, settings, [{**shapes, **experts}] * 48)


def qwen35_27b(folder: Path) -> Path:
    settings, shapes = attention(5120, 24, 4, 256)
    settings |= {"feed_forward_length": 17_408, "full_attention_interval": 4, "rope.dimension_sections": np.ones(4, np.int32)}
    settings |= {"ssm.conv_kernel": 4, "ssm.inner_size": 6144, "ssm.state_size": 128, "ssm.group_count": 16}
    recurrent = {"attn_qkv": (5120, 10_240), "attn_gate": (5120, 6144), "ssm_out": (6144, 5120)}
    layers = [{**layer, **mlp(5120, 17_408)} for layer in (recurrent, recurrent, recurrent, shapes) * 16]
    return write_header(folder / "qwen35.gguf", "qwen35", 248_320, settings, layers)
