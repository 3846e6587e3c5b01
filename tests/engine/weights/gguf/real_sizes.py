"""Sparse GGUF files with the headers of large models. They take no disk space, and pass a dry run."""

from collections.abc import Mapping
from pathlib import Path

import numpy as np

from dsd_engine.weights.gguf.format import TensorShape, Value, encode, lay_out

F32, Q4_K, Q6_K = 0, 12, 14
Shapes = Mapping[str, tuple[int, ...]]


def write_header(
    path: Path, architecture: str, vocab_size: int, settings: Mapping[str, Value], layers: list[Shapes], parts: int = 1
) -> Path:
    """Write a model and return its first part. Tensor names without a suffix get ".weight"."""
    values = {"block_count": len(layers), "context_length": 131_072, "attention.layer_norm_rms_epsilon": 1e-6, **settings}
    metadata = {f"{architecture}.{key}": value for key, value in values.items()} | {"general.architecture": architecture}
    outer = TensorShape(Q6_K, (settings["embedding_length"], vocab_size))
    tensors = {"token_embd.weight": outer, "output.weight": outer, "output_norm.weight": TensorShape(F32, outer.shape[:1])}
    for number, layer in enumerate(layers):
        for name, shape in layer.items():
            suffix = "" if "." in name or name == "ssm_a" else ".weight"
            tensors[f"blk.{number}.{name}{suffix}"] = TensorShape(F32 if len(shape) == 1 or shape[0] % 256 else Q4_K, shape)
    paths = [path.with_stem(f"{path.stem}-{part + 1:05}-of-{parts:05}") for part in range(parts)] if parts > 1 else [path]
    for part, names in enumerate(np.array_split(list(tensors), parts)):
        split = {"split.no": part, "split.count": parts, "split.tensors.count": len(tensors)} if parts > 1 else {}
        stored = {key: encode(value) for key, value in (split if part else metadata | split).items()}
        layout = lay_out(stored, {name: tensors[name] for name in names.tolist()})
        with paths[part].open("wb") as file:
            file.write(layout.header)
            file.truncate(layout.nbytes)
    return paths[0]


def attention(width: int, heads: int, kv_heads: int, head_size: int) -> tuple[dict[str, Value], Shapes]:
    settings = {"head_count": heads, "head_count_kv": kv_heads, "key_length": head_size, "value_length": head_size}
    query, key = (width, heads * head_size), (width, kv_heads * head_size)
    shapes = {"attn_q": query, "attn_k": key, "attn_v": key, "attn_output": query[::-1]}
    return {"embedding_length": width, **{f"attention.{name}": value for name, value in settings.items()}}, shapes


def mlp(width: int, inner: int) -> Shapes:
    return {"ffn_gate": (width, inner), "ffn_up": (width, inner), "ffn_down": (inner, width)}


def norms(width: int, *names: str) -> Shapes:
    return {f"{name}_norm": (width,) for name in names}


def llama_70b(folder: Path) -> Path:
    settings, shapes = attention(8192, 64, 8, 128)
    settings["feed_forward_length"] = 28_672
    shapes |= norms(8192, "attn", "ffn")
    return write_header(folder / "llama.gguf", "llama", 128_256, settings, [{**shapes, **mlp(8192, 28_672)}] * 80)


def gemma3_27b(folder: Path) -> Path:
    settings, shapes = attention(5376, 32, 16, 128)
    settings |= {"feed_forward_length": 21_504, "attention.sliding_window": 1024}
    shapes |= norms(5376, "attn", "post_attention", "ffn", "post_ffw") | norms(128, "attn_q", "attn_k")
    return write_header(folder / "gemma3.gguf", "gemma3", 262_144, settings, [{**shapes, **mlp(5376, 21_504)}] * 62)


def qwen3_mixture(path: Path, width: int, experts: int, inner: int, layers: int, parts: int = 1) -> Path:
    settings, shapes = attention(width, 32, 4, 128)
    settings |= {"expert_count": experts, "expert_used_count": 8, "expert_feed_forward_length": inner}
    shapes |= {f"{name}_exps": (*shape, experts) for name, shape in mlp(width, inner).items()}
    shapes |= {"ffn_gate_inp": (width, experts), **norms(width, "attn", "ffn"), **norms(128, "attn_q", "attn_k")}
    return write_header(path, "qwen3moe", 151_936, settings, [shapes] * layers, parts)


def qwen3_30b_a3b(folder: Path) -> Path:
    return qwen3_mixture(folder / "qwen3moe.gguf", 2048, 128, 768, 48)


def mixture_of_300_gb(folder: Path) -> Path:
    return qwen3_mixture(folder / "large.gguf", 6144, 240, 2048, 60, parts=20)


def qwen35_27b(folder: Path) -> Path:
    settings, shapes = attention(5120, 24, 4, 256)
    settings |= {"feed_forward_length": 17_408, "full_attention_interval": 4, "rope.dimension_sections": np.ones(4, np.int32)}
    settings |= {"ssm.conv_kernel": 4, "ssm.inner_size": 6144, "ssm.state_size": 128, "ssm.group_count": 16}
    recurrent = {"attn_qkv": (5120, 10_240), "attn_gate": (5120, 6144), "ssm_out": (6144, 5120)}
    recurrent |= {"ssm_conv1d": (4, 10_240), "ssm_dt.bias": (48,), "ssm_a": (48,), "ssm_norm": (128,)}
    recurrent |= {"ssm_beta": (5120, 48), "ssm_alpha": (5120, 48)}
    settings["ssm.time_step_rank"] = 48
    shapes |= {"attn_q": (5120, 2 * 24 * 256), **norms(256, "attn_q", "attn_k")}
    common = {**mlp(5120, 17_408), **norms(5120, "attn", "post_attention")}
    layers = [{**layer, **common} for layer in (recurrent, recurrent, recurrent, shapes) * 16]
    return write_header(folder / "qwen35.gguf", "qwen35", 248_320, settings, layers)
