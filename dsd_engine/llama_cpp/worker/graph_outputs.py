"""Makes taps outputs of llama.cpp's graphs. They then keep their memory, so a GPU need not pause while they are read.

`llama_set_embeddings_layer_inp` sets the same flag. But it aborts on most architectures, and downloads the taps of every pass
into the output buffer, which `IdleHead` keeps empty.
"""

import ctypes as C
from collections.abc import Collection
from contextlib import suppress
from typing import Any

from dsd_engine.llama_cpp.native.layouts import Tensor
from dsd_engine.llama_cpp.native.private_abi import GRAPH_OPTIMIZE
from dsd_engine.llama_cpp.worker.graph_runner import Optimize, P, wrap

FLAG_OUTPUT = 2
"""The ggml_tensor_flag of a tensor that is neither fused away nor overwritten."""


class GraphOutputs:
    """The further outputs of one context, which must not outlive this object."""

    def __init__(self, calls: Any, context: int, backends: Collection[int]) -> None:
        self.names: Collection[bytes] = ()
        self._calls = calls
        self._context = context
        self._backends = backends
        self._hooks: list[Any] = []

    def choose(self, names: Collection[bytes]) -> None:
        """Make these tensors outputs, once for a context. Its next pass allocates larger compute buffers, or aborts."""
        with suppress(AttributeError):  # Before llama.cpp 1.0, passes go on pausing.
            self._calls.declare({"llama_set_embeddings_layer_inp": (None, P, C.c_uint32, C.c_bool)})
            # ggml would keep its layout of the compute buffers, whatever the flags. This call only discards that layout.
            self._calls.llama_set_embeddings_layer_inp(self._context, 0, False)
            self._hooks = [wrap(backend, GRAPH_OPTIMIZE, Optimize, self._on_new_split) for backend in self._backends]
            self.names = names

    def _on_new_split(self, optimize: Any, backend: int, graph: int, params: int | None) -> None:
        for name in self.names:
            if tensor := self._calls.ggml_graph_get_tensor(graph, name):
                mark_as_output(tensor)
        if optimize is not None:
            optimize(backend, graph, params)


def mark_as_output(address: int) -> None:
    """Let a tensor of a graph that is not allocated yet keep its values until the next pass."""
    tensor = Tensor.from_address(address)
    tensor.flags |= FLAG_OUTPUT
    if tensor.view_src:
        mark_as_output(tensor.view_src)
