"""Ends a draft head's catch-up pass, which only has to fill the head's KV cache, after its last write to that cache.

llama.cpp would also run the layer's attention and feed-forward block, whose result nobody reads.
"""

import ctypes as C
from typing import Any

from dsd_engine.llama_cpp.native.layouts import Tensor
from dsd_engine.llama_cpp.native.private_abi import GRAPH_OPTIMIZE, POINTER_BYTES, Graph
from dsd_engine.llama_cpp.worker.batch import memory_at
from dsd_engine.llama_cpp.worker.batched_copies import COMPUTE_USAGE
from dsd_engine.llama_cpp.worker.graph_runner import GraphSplit, Optimize, P, idle_operations, wrap
from dsd_engine.llama_cpp.worker.idle_head import empty_split


class CatchUpPasses:
    """The hooks of one context, which must not outlive this object."""

    def __init__(self, calls: Any) -> None:
        calls.declare({"ggml_backend_buffer_get_usage": (C.c_int, P)})
        self._calls = calls
        self._idle_operations = idle_operations(calls)
        self._hooks: list[Any] = []
        self._new_splits: list[int] = []
        """The addresses of the latest graph's splits, until it has been shortened."""
        self._next_nodes = 0
        """The address at which the nodes of that graph's next split would begin. All are views of one array."""
        self._end: tuple[int, int] | None = None
        """The address of the split with the last write, and the index of the node after it."""

    def on_backend(self, backend: int) -> None:
        """Install the hook in a backend that llama.cpp has just created."""
        self._hooks.append(wrap(backend, GRAPH_OPTIMIZE, Optimize, self._on_new_split))

    def compute(self, split: GraphSplit) -> None:
        """The handler of a pass without outputs for `GraphRunner.decode`. No pass with outputs reuses its graph."""
        if self._new_splits:
            self._end, self._new_splits = self._shorten(self._new_splits), []
        if self._end and self._end[0] == split.address:
            split.launch(self._end[1])
        else:
            split.finish()

    def _on_new_split(self, optimize: Any, backend: int, graph: int, params: int | None) -> None:
        if optimize is not None:
            optimize(backend, graph, params)
        split = Graph.from_address(graph)
        if split.nodes != self._next_nodes:
            self._new_splits = []
        self._new_splits.append(graph)
        self._next_nodes = split.nodes + split.n_nodes * POINTER_BYTES

    def _shorten(self, splits: list[int]) -> tuple[int, int] | None:
        """Empty the splits after the last write, and return its place. A graph without one stays whole."""
        for index in reversed(range(len(splits))):
            if stop := self._after_last_write(Graph.from_address(splits[index])):
                # To skip their nodes is not enough: llama.cpp would upload experts by ids that were never computed.
                for later in splits[index + 1 :]:
                    empty_split(later)
                return splits[index], stop
        return None

    def _after_last_write(self, split: Graph) -> int:
        """Return the index after the last node that writes to memory which outlasts the pass, or 0."""
        nodes = memory_at(split.nodes, split.n_nodes * POINTER_BYTES).cast("B").cast("P")
        for index in reversed(range(len(nodes))):
            node = Tensor.from_address(nodes[index])
            is_in_place = node.view_src and node.op not in self._idle_operations
            if is_in_place and self._calls.ggml_backend_buffer_get_usage(node.buffer) != COMPUTE_USAGE:
                return index + 1
        return 0
