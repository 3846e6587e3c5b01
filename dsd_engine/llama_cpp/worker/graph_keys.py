"""Lets each shape of a pass keep its own CUDA graph.

llama.cpp's CUDA backend keeps one graph for each address of a first node, and llama.cpp builds every shape at the same address.
Sessions that take turns would so replace each other's graph. Therefore each shape begins with a no-op node of its own, its key.
The backend still compares all nodes before it replays a graph, so two shapes with one key cost only time.
"""

from collections.abc import Hashable

from dsd_engine.llama_cpp.worker.batch import address_of

MAX_SHAPES = 16
"""The shapes that keep their graphs: enough for two groups, or four sessions, whose frames have four sizes each."""
KEPT_GRAPHS_BYTES = 128 << 20
"""A guess of what the driver needs for so many graphs of a large model: 6 KB for each of 1,300 kernels in a graph."""
NODE_BYTES = 512
"""An upper bound on the size of ggml_tensor. One that is all zeros has no elements, no operation and no operands."""


class ShapeKeys:
    """The keys of one shape: a no-op for each piece in which its split is launched."""

    def __init__(self) -> None:
        self._nodes: list[bytearray] = []
        self._indices: dict[Hashable, int] = {}

    def node_for(self, piece: Hashable) -> int:
        """Return the address of a piece's no-op."""
        index = self._indices.setdefault(piece, len(self._indices))
        if index == len(self._nodes):
            self._nodes.append(bytearray(NODE_BYTES))
        return address_of(self._nodes[index])

    def release(self) -> None:
        """Let the pieces of another shape have the no-ops."""
        self._indices.clear()


class GraphKeys:
    """The keys of a split's latest shapes. A further shape evicts the least recently used, and takes its keys."""

    def __init__(self) -> None:
        self._shapes: dict[Hashable, ShapeKeys] = {}

    def of(self, shape: Hashable) -> ShapeKeys:
        if shape in self._shapes:
            keys = self._shapes.pop(shape)
        elif len(self._shapes) < MAX_SHAPES:
            keys = ShapeKeys()
        else:
            keys = self._shapes.pop(next(iter(self._shapes)))
            keys.release()
        self._shapes[shape] = keys
        return keys
