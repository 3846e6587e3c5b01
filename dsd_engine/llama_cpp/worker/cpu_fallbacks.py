"""Warns of the operations that a GPU lacks. llama.cpp computes them on the CPU without a word, and waits for each copy."""

import ctypes as C
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

from dsd_engine.llama_cpp.native.layouts import Tensor
from dsd_engine.llama_cpp.worker.error_log import log_warning
from dsd_engine.llama_cpp.worker.graph_runner import GraphSplit

Handler = Callable[[GraphSplit], None]

EMBEDDING_LOOKUP = "GET_ROWS"
"""Embeddings lie in host memory on purpose, whether or not a GPU could read their type."""


class CpuFallbacks:
    """Inspects a span's first pass of each order of magnitude, since a GPU may lack an operation only for some sizes."""

    def __init__(self, calls: Any, gpus: Sequence[int], name: str) -> None:
        """`gpus` are the addresses of the span's devices, which the user knows as `name`."""
        calls.declare({"ggml_backend_dev_supports_op": (C.c_bool, C.c_void_p, C.c_void_p)})
        self._calls = calls
        self._gpus = gpus
        self._name = name
        self._inspected_sizes: set[int] = set()
        self._known = {EMBEDDING_LOOKUP}

    def watching(self, handler: Handler | None, rows: int) -> Handler | None:
        """Return the handler for the splits of a pass of `rows` rows."""
        if not self._gpus or rows.bit_length() in self._inspected_sizes:
            return handler
        self._inspected_sizes.add(rows.bit_length())
        return partial(self._inspect, handler or GraphSplit.finish)

    def _inspect(self, handler: Handler, split: GraphSplit) -> None:
        for node in split.nodes.tolist() if split.device not in self._gpus else ():
            operation = self._calls.ggml_op_name(Tensor.from_address(node).op).decode()
            if operation not in self._known and not self._is_supported(node):
                self._known.add(operation)
                log_warning(
                    f"{self._name} cannot compute this model's {operation}, so that part of its layers falls back to the CPU, "
                    "which is slow; another backend or quantisation may avoid that"
                )
        handler(split)

    def _is_supported(self, node: int) -> bool:
        """Return whether a GPU could compute a node. It is then on the CPU because the memory plan says so."""
        return any(self._calls.ggml_backend_dev_supports_op(gpu, node) for gpu in self._gpus)
