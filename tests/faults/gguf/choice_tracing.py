"""Makes a worker write down the experts and tokens that its graphs choose, or take another worker's choices instead."""

from itertools import count
from pathlib import Path

import numpy as np

from dsd_engine.llama_cpp.native.layouts import Tensor
from dsd_engine.llama_cpp.worker.pass_tensors import PassTensors


def install(folder: Path):
    """While `folder` has a link `record`, save choices there. If it has `replay` too, overwrite them with those."""
    begin, numbers = PassTensors.begin, count()

    def read(calls, address, dtype):
        values = np.empty(calls.ggml_nbytes(address) // 4, dtype)
        calls.ggml_backend_tensor_get(address, values.ctypes.data, 0, values.nbytes)
        return values.reshape(-1, Tensor.from_address(address).ne[0])

    def trace(split):
        calls = split._calls
        for place, address in enumerate(split.nodes.tolist()):
            node = Tensor.from_address(address)
            if calls.ggml_op_name(node.op) not in (b"ARGSORT", b"TOP_K"):
                continue
            split.launch(place + 1)
            split.wait()
            name = f"{next(numbers)}.npz"
            np.savez(folder / "record" / name, scores=read(calls, node.src[0], np.float32), ids=read(calls, address, np.int32))
            if (folder / "replay").exists():
                with np.load(folder / "replay" / name) as other:
                    ids = other["ids"]
                calls.ggml_backend_tensor_set(address, ids.ctypes.data, 0, ids.nbytes)
        split.finish()

    def traced(tensors, inputs):
        handler = begin(tensors, inputs)
        return trace if (folder / "record").exists() else handler

    PassTensors.begin = traced
