"""GGUF models with random weights: the tensors that an architecture needs, a tokenizer, and quantised files of any size."""

import ctypes as C
import os
import re
from collections.abc import Mapping
from functools import cache
from math import prod
from pathlib import Path

import numpy as np
from numpy.typing import NDArray

from dsd_engine.llama_cpp.native.library import Library, OnLog, find, open_library
from dsd_engine.weights.gguf.format import TensorShape, Value, encode, lay_out

CHAT_TEMPLATE = (
    "{% for message in messages %}<|im_start|>{{ message.role }}\n{{ message.content }}<|im_end|>\n{% endfor %}"
    "{% if add_generation_prompt %}<|im_start|>assistant\n{% endif %}"
)
NORMAL, CONTROL = 1, 3
F32, Q4_0, Q4_K, Q6_K = 0, 2, 12, 14
_silence = OnLog(lambda level, text, data: None)


class _TensorHead(C.Structure):
    """The first fields of ggml_tensor."""

    _fields_ = (("type", C.c_int), ("buffer", C.c_void_p), ("shape", C.c_int64 * 4))


class _OnlyMetadata(C.Structure):
    """gguf_init_params"""

    _fields_ = (("no_alloc", C.c_bool), ("context", C.c_void_p))


_OnWanted = C.CFUNCTYPE(None, C.c_void_p, C.c_void_p)


def write_random_model(
    path: Path,
    architecture: str,
    settings: Mapping[str, Value],
    vocab_size: int,
    *,
    layer_type: int = Q4_K,
    outer_type: int = Q4_K,
    distinct_rows: int | None = None,
    layer_copies: int = 1,
) -> int:
    """Write a quantised model, and return its number of parameters.

    Its LM head is its embedding shifted by one row, so it counts upwards. With `distinct_rows`, each matrix repeats that many
    rows, which is quicker to write. `layer_copies` repeats the layer of a one-layer model: llama.cpp names a model's tensors
    only after allocating them in float32, which a large one does not fit.
    """
    values = {f"{architecture}.{key}": value for key, value in settings.items()} | byte_tokenizer(vocab_size)
    metadata = {key: encode(value) for key, value in (values | {"general.architecture": architecture}).items()}
    path.write_bytes(lay_out(metadata, {}).header)
    library, random = open_library(find(), _silence), np.random.default_rng(0)
    library.calls.declare({"ggml_quantize_chunk": (C.c_size_t, C.c_int, *[C.c_void_p] * 2, *[C.c_int64] * 3, C.c_void_p)})
    tensors = {}
    for name, shape in wanted_tensors(library, path).items():
        if not re.search(r"(?<!ssm_dt)\.bias|scale$|^cls\.|rope_f", name):
            matrix_type = layer_type if name.startswith("blk.") else outer_type
            tensors[name] = TensorShape(matrix_type if len(shape) >= 2 and shape[0] % 256 == 0 else F32, shape)
    if layer_copies > 1:
        layer = {name.removeprefix("blk.0."): tensor for name, tensor in tensors.items() if name.startswith("blk.0.")}
        tensors |= {f"blk.{number}.{name}": tensor for number in range(layer_copies) for name, tensor in layer.items()}
        metadata[f"{architecture}.block_count"] = encode(layer_copies)

    @cache
    def quantised(tensor: TensorShape, deviation: float) -> NDArray[np.uint8]:
        width, rows = tensor.shape[0], prod(tensor.shape[1:])
        matrix = deviation * random.standard_normal((min(rows, distinct_rows or rows), width), np.float32)
        blocks = np.empty((len(matrix), tensor.nbytes // rows), np.uint8)
        library.calls.ggml_quantize_chunk(tensor.type, matrix.ctypes.data, blocks.ctypes.data, 0, *matrix.shape, None)
        return blocks

    layout = lay_out(metadata, tensors)
    with path.open("wb") as file:
        file.write(layout.header)
        for name, tensor in tensors.items():
            file.seek(layout.tensors[name].start)
            if tensor.type == F32:
                file.write(np.full(tensor.shape, -0.05 if name.endswith("ssm_a") else 0.5, np.float32).tobytes())
                continue
            deviation = 0.5 * tensor.shape[0] ** -0.5 if name.startswith("blk.") else 1.0
            blocks = np.roll(quantised(tensor, deviation), int(name == "output.weight"), axis=0)
            rows = prod(tensor.shape[1:])
            for start in range(0, rows, len(blocks)):
                file.write(blocks[: rows - start].data)
        file.truncate(layout.nbytes)
    return sum(prod(tensor.shape) for tensor in tensors.values())


def wanted_tensors(library: Library, path: Path) -> dict[str, tuple[int, ...]]:
    """Return the shapes of all tensors that llama.cpp accepts for the metadata in `path`. Bad metadata may abort."""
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
    params = calls.llama_model_default_params()
    params.load_mtp = True
    model = calls.llama_model_init_from_user(metadata, _OnWanted(on_wanted), None, params)
    assert model, "the library refuses this metadata"
    calls.llama_model_free(model)
    return shapes


def byte_tokens() -> list[str]:
    """Return byte-level BPE's spelling of each byte."""
    unprintable = [*range(33), *range(127, 161), 173]
    return [chr(256 + unprintable.index(byte) if byte in unprintable else byte) for byte in range(256)]


def byte_tokenizer(vocab_size: int) -> dict[str, Value]:
    """Return the metadata of a tokenizer with a token per byte, one merge, filler, and three control tokens at the end."""
    tokens = [*byte_tokens(), "th", *(f"w{number}" for number in range(vocab_size - 260))]
    values: dict[str, Value] = {
        "model": "gpt2",
        "pre": "qwen2",
        "tokens": [*tokens, "<|endoftext|>", "<|im_start|>", "<|im_end|>"],
        "token_type": np.array([NORMAL] * len(tokens) + [CONTROL] * 3, np.int32),
        "merges": ["t h"],
        "bos_token_id": vocab_size - 3,
        "eos_token_id": vocab_size - 1,
        "add_bos_token": False,
    }
    return {f"tokenizer.ggml.{key}": value for key, value in values.items()} | {"tokenizer.chat_template": CHAT_TEMPLATE}
