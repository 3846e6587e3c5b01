"""A hollow model whose MTP head has random weights, so that its steps really compute."""

from dataclasses import replace
from pathlib import Path

import numpy as np

from dsd_engine.weights.gguf.format import TENSOR_TYPES, read_header
from dsd_engine.weights.gguf.local_file import LocalFile
from testbed.emulation.virtual_gpu.hollow_model import F32, MODELS, Q4_K, Q6_K, Q8_0, HollowModel

MODEL = replace(MODELS["Qwen3.5-27B"], layers=1, mtp_layers=1)
"""Only this model's head runs. A pass of the target would need an attention layer."""
SCALES = {Q4_K: {0: 6e-5, 1: 4.5e-4}, Q6_K: {-1: 1e-5}, Q8_0: {0: 2e-4}}
"""The scales of a block, by their place among its 16-bit words. They give weights of about 0.015, with a mean of zero."""


def write_model(model: HollowModel, path: Path) -> Path:
    """Write a model whose norms, MTP layer and LM head have weights. All others are holes."""
    random, tensors = np.random.default_rng(0), read_header(LocalFile.open(model.write(path))).tensors
    with path.open("r+b") as file:
        for name, tensor in tensors.items():
            file.seek(tensor.start)
            if "norm" in name and tensor.type == F32:
                file.write(np.ones(tensor.shape, np.float32).data)
            elif name.startswith(("output.", f"blk.{model.layers}.")):
                words = np.frombuffer(bytearray(random.bytes(tensor.nbytes)), np.float16)
                for place, scale in SCALES[tensor.type].items():
                    words.reshape(-1, TENSOR_TYPES[tensor.type].nbytes // 2)[:, place] = scale
                file.write(words.data)
    return path
