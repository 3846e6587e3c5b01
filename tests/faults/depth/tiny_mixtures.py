"""Tiny random mixtures with enough experts for a cache to miss, which may be quantised."""

import ctypes as C
import subprocess
import sys
from dataclasses import replace
from pathlib import Path

import numpy as np

from dsd_engine.llama_cpp.native.library import OnLog, find, open_library
from dsd_engine.weights.gguf.format import TENSOR_TYPES, TensorShape, encode, lay_out
from tests.engine.llama_cpp.heads.tiny_heads import F32, Gguf
from tests.engine.weights.gguf import tiny_models

LAYERS, EXPERTS = 8, 16


def write(family, expert_type, path, layers=LAYERS):
    """Write a chat model whose tokens use two experts, in a process of its own. `expert_type` is a name such as Q4_0."""
    command = [sys.executable, "-m", "tests.faults.depth.tiny_mixtures", family, expert_type, str(path), str(layers)]
    subprocess.run(command, cwd=Path(__file__).resolve().parents[3], check=True)
    return path


def _quantise_experts(library, path, type_name):
    library.calls.declare({"ggml_quantize_chunk": (C.c_size_t, C.c_int, *[C.c_void_p] * 2, *[C.c_int64] * 3, C.c_void_p)})
    model = Gguf.read(path)
    quantised = next(number for number, kind in TENSOR_TYPES.items() if kind.name == type_name)
    types = {name: quantised if name.endswith("_exps.weight") else F32 for name in model.tensors}
    shapes = {name: TensorShape(types[name], values.shape[::-1]) for name, values in model.tensors.items()}
    layout = lay_out({key: encode(value) for key, value in model.metadata.items()}, shapes)
    with path.open("wb") as file:
        file.write(layout.header)
        for name, tensor in layout.tensors.items():
            values, blocks = model.tensors[name], np.empty(tensor.nbytes, np.uint8)
            matrix = values.size // values.shape[-1], values.shape[-1]
            library.calls.ggml_quantize_chunk(tensor.type, values.ctypes.data, blocks.ctypes.data, 0, *matrix, None)
            file.seek(tensor.start)
            file.write(blocks.data)
        file.truncate(layout.nbytes)


def _main(family, expert_type, path, layers):
    tiny, quiet = tiny_models.ALL[family], OnLog(lambda *_: None)
    settings = {**tiny.settings, "expert_count": EXPERTS, "expert_used_count": 2, "context_length": 8192}
    stored = int(layers) + (settings.get("nextn_predict_layers") or 0)
    tiny_models.ALL[family] = replace(tiny, settings=settings, layers=stored)
    library = open_library(find(), quiet)
    tiny_models.make(library, family, Path(path), chat=True)
    _quantise_experts(library, Path(path), expert_type)


if __name__ == "__main__":
    _main(*sys.argv[1:])
