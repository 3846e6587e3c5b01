"""The headers of popular GGUF files, with the tensor types that give them their published sizes."""

from collections.abc import Callable
from pathlib import Path

import numpy as np

from dsd_engine.weights.gguf.format import TensorShape, Value, encode, lay_out
from tests.engine.weights.gguf.real_sizes import Q4_K, Q6_K, Shapes, attention, mlp

Q5_0, Q8_0, MXFP4 = 6, 8, 39


def write(
    path: Path, settings: dict[str, Value], outer: TensorShape, layers: list[Shapes], type_of: Callable[[int, str], int], **more
) -> Path:
    """Write a model of the architecture that the file is named after."""
    values = {"block_count": len(layers), "context_length": 131_072, **settings}
    metadata = {f"{path.stem}.{key}": value for key, value in values.items()} | {"general.architecture": path.stem}
    tensors = {f"{name}.weight": tensor for name, tensor in {"token_embd": outer, "output": outer, **more}.items()}
    for number, layer in enumerate(layers):
        tensors |= {f"blk.{number}.{name}.weight": TensorShape(type_of(number, name), shape) for name, shape in layer.items()}
    layout = lay_out({key: encode(value) for key, value in metadata.items()}, tensors)
    with path.open("wb") as file:
        file.write(layout.header)
        file.truncate(layout.nbytes)
    return path


def q4_k_m(layer: int, name: str) -> int:
    return Q6_K if layer % 2 and name in ("ffn_down", "attn_v") else Q4_K


def llama_70b(folder: Path) -> Path:
    settings, shapes = attention(8192, 64, 8, 128)
    settings["feed_forward_length"] = 28_672
    return write(folder / "llama.gguf", settings, TensorShape(Q6_K, (8192, 128_256)), [shapes | mlp(8192, 28_672)] * 80, q4_k_m)


def qwen3_8b(folder: Path) -> Path:
    settings, shapes = attention(4096, 32, 8, 128)
    settings |= {"feed_forward_length": 12_288, "context_length": 40_960}
    return write(folder / "qwen3.gguf", settings, TensorShape(Q6_K, (4096, 151_936)), [shapes | mlp(4096, 12_288)] * 36, q4_k_m)


def qwen3_drafter(folder: Path) -> Path:
    """Qwen3-0.6B in Q8_0, but for an LM head of its own."""
    settings, shapes = attention(1024, 16, 8, 128)
    settings |= {"feed_forward_length": 3072, "context_length": 40_960}
    layers = [shapes | mlp(1024, 3072)] * 28
    return write(folder / "qwen3.gguf", settings, TensorShape(Q4_K, (1024, 151_936)), layers, lambda *_: Q8_0)


def gpt_oss_120b(folder: Path) -> Path:
    settings, shapes = attention(2880, 64, 8, 64)
    settings |= {"expert_count": 128, "expert_used_count": 4, "expert_feed_forward_length": 2880}
    settings |= {"feed_forward_length": 2880, "attention.sliding_window": 128}
    shapes |= {f"{name}_exps": (*shape, 128) for name, shape in mlp(2880, 2880).items()}
    outer = TensorShape(Q8_0, (2880, 201_088))
    return write(folder / "gpt-oss.gguf", settings, outer, [shapes] * 36, lambda _, name: MXFP4 if "exps" in name else Q8_0)


def gemma4_26b(folder: Path) -> Path:
    """Every sixth layer attends to all tokens, with two wide KV heads."""
    slides = np.arange(30) % 6 < 5
    (settings, wide), (_, narrow) = attention(2816, 16, 2, 512), attention(2816, 16, 8, 256)
    settings |= {"attention.head_count_kv": np.where(slides, 8, 2).astype(np.int32), "context_length": 262_144}
    settings |= {"attention.sliding_window": 1024, "attention.sliding_window_pattern": slides, "feed_forward_length": 2112}
    settings |= {"attention.key_length_swa": 256, "attention.value_length_swa": 256}
    settings |= {"expert_count": 128, "expert_used_count": 8, "expert_feed_forward_length": 704}
    mixture = mlp(2816, 2112) | {f"{name}_exps": (*shape, 128) for name, shape in mlp(2816, 704).items()}
    layers = [(narrow if is_sliding else wide) | mixture for is_sliding in slides]

    def type_of(layer: int, name: str) -> int:  # Rows of 704 or 2,112 values have no K-quantisation.
        return Q4_K if "down" not in name else Q8_0 if layer % 2 else Q5_0

    return write(folder / "gemma4.gguf", settings, TensorShape(Q6_K, (2816, 262_144)), layers, type_of)


def with_lookup_table(folder: Path, architecture: str, rows: int) -> Path:
    """Write a small model whose per-layer embeddings have `rows` rows of 8,704 bytes."""
    settings, shapes = attention(2048, 16, 2, 128)
    table = TensorShape(Q8_0, (8192, rows))
    outer = TensorShape(Q6_K, (2048, 1024))
    return write(folder / f"{architecture}.gguf", settings, outer, [shapes] * 4, q4_k_m, per_layer_token_embd=table)
