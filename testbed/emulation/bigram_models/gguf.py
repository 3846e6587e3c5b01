"""Fills a hollow hybrid of Q4_K_M with random blocks. Its MTP head passes the embedding on, and so predicts the next token."""

import os
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from dsd_engine.weights.gguf.format import TENSOR_TYPES, StoredTensor, read_header
from dsd_engine.weights.gguf.local_file import LocalFile
from testbed.emulation.bigram_models.logits import LAYER_DEVIATION, LIKELY_DEVIATION, LIKELY_TOKENS
from testbed.emulation.virtual_gpu.hollow_model import F32, HollowModel
from testbed.emulation.virtual_gpu.real_head import SCALES

POOL_BYTES = 32 << 20
"""Tensors repeat parts of so many random bytes. Drawing all of a 27B would take a minute."""
THREADS = 4
"""Each thread holds one tensor, of up to 1 GB."""
DRAFT_GAIN = 3
"""The head's layer gets the embedding this much larger, so that it adds no error of its own."""
Q8_0_BLOCK = np.dtype([("scale", np.float16), ("values", np.int8, 32)])


def write_gguf(model: HollowModel, path: Path, embedding_deviation: float) -> None:
    tensors = read_header(LocalFile.open(model.write(path))).tensors
    pool = np.frombuffer(np.random.default_rng(0).bytes(POOL_BYTES), np.float16)

    def fill(seed: int, name: str) -> None:
        values = _values(name, tensors[name], embedding_deviation, pool, np.random.default_rng(seed))
        with path.open("r+b") as file:
            file.seek(tensors[name].start)
            file.write(values.reshape(-1).view(np.uint8).data)

    with ThreadPoolExecutor(THREADS) as threads:
        list(threads.map(fill, range(len(tensors)), tensors))
    os.utime(path, (0, 0))  # DSD keeps no hashes of a file that has just been written.


def _values(
    name: str, tensor: StoredTensor, embedding_deviation: float, pool: NDArray[np.float16], random: np.random.Generator
) -> NDArray[Any]:
    """Return what is stored for a tensor."""
    width = tensor.shape[0]
    if tensor.type == F32 and len(tensor.shape) == 1:
        return np.full(width, -0.05 if name.endswith("ssm_a") else 1.0, np.float32)  # ssm_a is the logarithm of a decay.
    if tensor.type == F32:
        return random.normal(0, width**-0.5, tensor.shape).astype(np.float32)
    if "eh_proj" in name:
        return _embedding_selector(width // 2, DRAFT_GAIN * embedding_deviation)
    deviations = np.full((tensor.shape[1], 1), LAYER_DEVIATION)
    if name == "token_embd.weight":
        deviations[:] = embedding_deviation
    if name == "output.weight":
        deviations[:] = width**-0.5
        deviations[LIKELY_TOKENS] *= LIKELY_DEVIATION
    return _blocks(tensor, deviations, pool[random.integers(len(pool) // 2) :])


def _blocks(tensor: StoredTensor, deviations: NDArray[np.float64], pool: NDArray[np.float16]) -> NDArray[np.float16]:
    """Return a matrix as [rows, blocks, 16-bit words], whose rows have about the `deviations`, shape [rows, 1]."""
    words = np.resize(pool[: tensor.nbytes // 2], tensor.nbytes // 2)
    blocks = words.reshape(len(deviations), -1, TENSOR_TYPES[tensor.type].nbytes // 2)
    for place, scale in SCALES[tensor.type].items():
        blocks[:, :, place] = scale * deviations / LAYER_DEVIATION
    return blocks


def _embedding_selector(width: int, gain: float) -> NDArray[Any]:
    """Return the [width, 2 * width] matrix in Q8_0 that takes the embedding from the head's input, and multiplies it."""
    block_width, rows = Q8_0_BLOCK["values"].shape[0], np.arange(width)
    matrix = np.zeros((width, 2 * width // block_width), Q8_0_BLOCK)
    matrix["scale"] = gain
    matrix["values"][rows, rows // block_width, rows % block_width] = 1
    return matrix
