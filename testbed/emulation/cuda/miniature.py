"""Qwen3.8 27B in miniature, with random weights in Q4_K and Q6_K. Its heads and states have their true sizes, so CUDA picks
the real model's kernels.

The next token depends mostly on the current one, and the MTP layer passes that token on. So about two drafts in three are
right, while the logits still depend on the whole context.
"""

import ctypes as C
from pathlib import Path

import numpy as np
from numpy.typing import NDArray

from dsd_engine.weights.gguf.format import read_header
from dsd_engine.weights.gguf.local_file import LocalFile
from testbed.emulation.virtual_gpu.hollow_model import HollowModel
from testbed.emulation.virtual_gpu.vocabulary import MINIATURE

MODEL = HollowModel(
    "qwen35", MINIATURE, layers=8, width=256, heads=6, kv_heads=1, head_size=256, ffn_width=512, context=32_768,
    delta_heads=4, delta_key_heads=1, mtp_layers=1,
)  # fmt: skip
LIKELY_TOKENS = 2048
"""The model prefers the tokens below this id, as real ones do, so a head may trim its vocabulary there."""
EMBEDDING_GAIN = 14.0
"""The size of an embedding, relative to what a layer adds to it."""


def write_miniature(path: Path, llama_cpp: Path, model: HollowModel = MODEL) -> Path:
    """Write the model with the quantiser of the library `llama_cpp`."""
    quantise = C.CDLL(str(llama_cpp)).ggml_quantize_chunk
    quantise.argtypes = C.c_int, C.c_void_p, C.c_void_p, C.c_int64, C.c_int64, C.c_int64, C.c_void_p
    random, tensors = np.random.default_rng(0), read_header(LocalFile.open(model.write(path))).tensors
    with path.open("r+b") as file:
        for name, tensor in tensors.items():
            values, blocks = _weights(name, tensor.shape, random).astype(np.float32), C.create_string_buffer(tensor.nbytes)
            quantise(tensor.type, values.ctypes.data, blocks, 0, values.size // tensor.shape[0], tensor.shape[0], None)
            file.seek(tensor.start)
            file.write(blocks.raw)
    return path


def _weights(name: str, shape: tuple[int, ...], random: np.random.Generator) -> NDArray[np.float64]:
    """Return the values of a tensor. `shape` is in ggml's order, with the inputs first."""
    if name.endswith("ssm_a"):
        return np.full(shape, -0.05)  # The states decay slowly.
    if len(shape) == 1:
        return np.ones(shape)
    if name == "token_embd.weight":
        return random.normal(0, EMBEDDING_GAIN, shape[::-1])
    values = random.normal(0, shape[0] ** -0.5, shape[::-1])
    if name == "output.weight":
        values[:LIKELY_TOKENS] *= 4
    if "eh_proj" in name:
        values += 3 * EMBEDDING_GAIN * np.eye(shape[1], shape[0])
    return values
