"""Span files without real weights, for the dry run and the speed test, and the LM head's share of a pass."""

import math
import re
import sys
from collections import defaultdict
from pathlib import Path

import numpy as np

from dsd_engine.llama_cpp.native.tensor_names import EXPERTS
from dsd_engine.weights.gguf.cuts import Cut, Cutter
from dsd_engine.weights.gguf.format import TENSOR_TYPES, FileLayout, lay_out

ROUTER = "ffn_gate_inp"


def write_hollow(path: Path, cut: Cut) -> FileLayout:
    """Write a span file's header, and leave all of its tensors as a hole."""
    layout = lay_out(cut.metadata, cut.tensors)
    with path.open("wb", buffering=0) as file:
        file.write(layout.header)
        if sys.platform == "win32":  # There `truncate` writes the zeros.
            from dsd_core.system.windows import kernel

            kernel.make_sparse(file.fileno())
            kernel.set_file_size(file.fileno(), layout.nbytes)
        else:
            file.truncate(layout.nbytes)
    return layout


def write_blank(path: Path, cut: Cut) -> None:
    """Write a sparse span file whose matrices are zero. A pass over it reads and computes as much as over real weights."""
    layout = write_hollow(path, cut)
    noise = np.random.default_rng(0)
    with path.open("r+b") as file:
        for name, tensor in layout.tensors.items():
            # llama.cpp divides by some vectors. A zero router would pick the same experts, which would stay in the CPU cache.
            if TENSOR_TYPES[tensor.type].name == "F32" and (len(tensor.shape) == 1 or ROUTER in name):
                file.seek(tensor.start)
                file.write(noise.uniform(0.5, 1.5, math.prod(tensor.shape)).astype("<f4").tobytes())


def head_layers(cutter: Cutter) -> float:
    """Return the bytes that a token reads in the LM head, as a multiple of those that it reads in an average layer."""
    tensors = cutter.tensors
    experts, used = (int(cutter.model.by_layer(key, 0).max()) for key in ("expert_count", "expert_used_count"))
    active = used / experts if experts and used else 1.0
    reads = defaultdict[int, float](float)
    for name, tensor in tensors.items():
        if layer := re.search(r"blk\.(\d+)", name):
            reads[int(layer[1])] += tensor.nbytes * (active if re.search(EXPERTS, name) else 1)
    in_layers = sum(reads.values()) + sum(reads[layer] for layer in cutter.repeated)
    return tensors["token_embd.weight" if cutter.is_tied else "output.weight"].nbytes * cutter.num_layers / in_layers
