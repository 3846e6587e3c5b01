"""Small files of the GGUF format, written without llama.cpp: enough to be found, cut and checked."""

from collections.abc import Mapping
from pathlib import Path

import numpy as np

from dsd_engine.weights.gguf.format import TensorShape, Value, encode, lay_out

LAYERS, WIDTH, VOCABULARY = 4, 64, 48
F32, Q8_0 = 0, 8
METADATA: Mapping[str, Value] = {
    "general.architecture": "llama",
    "general.name": "Small",
    "llama.block_count": LAYERS,
    "llama.context_length": 128,
    "llama.embedding_length": WIDTH,
    "llama.feed_forward_length": 96,
    "llama.attention.head_count": 4,
    "llama.attention.head_count_kv": 2,
    "llama.attention.layer_norm_rms_epsilon": 1e-5,
    "tokenizer.ggml.model": "gpt2",
    "tokenizer.ggml.tokens": [f"token {number}" for number in range(VOCABULARY)],
    "tokenizer.ggml.scores": np.zeros(VOCABULARY, np.float32),
}


def tensors(layers: int = LAYERS, kind: int = F32) -> dict[str, TensorShape]:
    """In the order in which converters write them."""
    shapes = {"token_embd.weight": TensorShape(kind, (WIDTH, VOCABULARY))}
    for layer in range(layers):
        for name, rows in (("attn_q", WIDTH), ("attn_k", 32), ("attn_v", 32), ("attn_output", WIDTH), ("ffn_gate", 96)):
            shapes[f"blk.{layer}.{name}.weight"] = TensorShape(kind, (WIDTH, rows))
        shapes[f"blk.{layer}.ffn_up.weight"] = TensorShape(kind, (WIDTH, 96))
        shapes[f"blk.{layer}.ffn_down.weight"] = TensorShape(kind, (96, WIDTH))
        shapes[f"blk.{layer}.attn_norm.weight"] = shapes[f"blk.{layer}.ffn_norm.weight"] = TensorShape(F32, (WIDTH,))
    return shapes | {"output_norm.weight": TensorShape(F32, (WIDTH,)), "output.weight": TensorShape(kind, (WIDTH, VOCABULARY))}


def write_model(
    path: Path, changes: Mapping[str, Value | None] | None = None, *, seed: int = 0, kind: int = F32, parts: int = 1
) -> Path:
    """The file, or the first of its parts."""
    values = {key: value for key, value in {**METADATA, **(changes or {})}.items() if value is not None}
    shapes = list(tensors(kind=kind).items())
    random = np.random.default_rng(seed)
    if parts == 1:
        return _write(path, values, dict(shapes), random)
    paths = [path.with_name(f"{path.stem}-{number + 1:05}-of-{parts:05}.gguf") for number in range(parts)]
    for number, part in enumerate(paths):
        split: dict[str, Value] = {"split.no": number, "split.count": parts, "split.tensors.count": len(shapes)}
        of_part = shapes[number * len(shapes) // parts : (number + 1) * len(shapes) // parts]
        _write(part, split if number else {**values, **split}, dict(of_part), random)
    return paths[0]


def _write(path: Path, values: Mapping[str, Value], shapes: Mapping[str, TensorShape], random: np.random.Generator) -> Path:
    layout = lay_out({key: encode(value) for key, value in values.items()}, shapes)
    content = bytearray(layout.nbytes)
    content[: len(layout.header)] = layout.header
    for tensor in layout.tensors.values():
        if tensor.type == F32:
            weights = random.standard_normal(tensor.nbytes // 4, np.float32).tobytes()
        else:
            weights = random.bytes(tensor.nbytes)
        content[tensor.start : tensor.start + tensor.nbytes] = weights
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_bytes(content)
    return path
