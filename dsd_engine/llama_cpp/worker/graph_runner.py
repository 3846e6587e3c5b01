"""Runs llama.cpp's compute graph in pieces, so that the worker can read and write tensors in the middle of a pass.

llama.cpp's own eval callback would enter Python for every graph node, which takes longer than a GPU needs for the pass.
Instead, each backend's `graph_compute` is wrapped. Python then runs once per split, the part of the graph that one device
computes, and ggml finds the tensors by name, once for each graph that llama.cpp builds.
"""

import ctypes as C
import math
import sys
from collections import defaultdict
from collections.abc import Callable, Collection, Hashable, Iterator
from contextlib import ExitStack, contextmanager
from functools import cache, partial
from itertools import count
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from dsd_core.errors import UnsupportedModel
from dsd_engine.llama_cpp.native.layouts import Batch, Tensor
from dsd_engine.llama_cpp.native.library import setup_advice
from dsd_engine.llama_cpp.native.private_abi import (
    BACKEND_DEVICE,
    DEVICE_REGISTRY,
    GRAPH_COMPUTE,
    INIT_BACKEND,
    POINTER_BYTES,
    Graph,
)
from dsd_engine.llama_cpp.worker.batch import address_of, memory_at
from dsd_engine.llama_cpp.worker.graph_keys import GraphKeys

SUCCESS, FAILED = 0, -1
"""Values of ggml_status."""
COMPUTE_FLAG = 16
"""The ggml_tensor_flag that the nodes of a graph's unused branches lack. Early releases have neither."""
SIZING_NODES = 32
"""A piece of about one layer, which is sure to have matrix products.

Vulkan limits the FLOPs of a submission by those of the previous graph, so that a slow GPU's driver does not time out. After a
graph without products there is no limit, so the next one must be this short.
"""
IDLE_OPERATIONS = (b"NONE", b"RESHAPE", b"VIEW", b"PERMUTE", b"TRANSPOSE")
"""The operations that only describe memory in another way, and compute nothing."""
MASK_SOURCE = 3
"""The index of the mask among the operands of flash attention."""
ADDRESS_SPACE_BYTES = 1 << 56
_piece_ids = count(1 << 63)
"""Ids for graphs, apart from ggml's own. CUDA replays a graph whose id it knows without comparing its nodes."""

P = C.c_void_p
_InitBackend = C.CFUNCTYPE(P, P, P)
_GraphCompute = C.CFUNCTYPE(C.c_int, P, P)
Optimize = C.CFUNCTYPE(None, P, P, P)
_SIGNATURES: dict[str, tuple[Any, ...]] = {
    "ggml_backend_dev_backend_reg": (P, P),
    "ggml_backend_name": (C.c_char_p, P),
    "ggml_backend_synchronize": (None, P),
    "ggml_graph_get_tensor": (P, P, C.c_char_p),
}


class FoundTensor(NamedTuple):
    place: int
    """The tensor's index among the nodes of its split. An input is no node, and counts as the first."""
    name: bytes
    address: int
    elements: int
    is_first: bool
    """Whether it is a node, and its split computes nothing before it."""


class Replacement(NamedTuple):
    """Graph nodes that stand in for one of llama.cpp's."""

    nodes: list[int]
    memory: object
    """The buffers that hold the nodes' descriptions."""


class GraphSplit:
    """The nodes that one device computes in a row, and how far the current pass has got. It lasts as long as its graph."""

    def __init__(
        self, calls: Any, backend: int, graph: int, compute: Callable[[int, int], int], keys: GraphKeys | None
    ) -> None:
        """With `keys`, each piece of the split begins with the no-op of its shape."""
        self._calls = calls
        self._backend = backend
        self.address = graph
        self._graph = Graph.from_address(graph)
        self._compute = compute
        self._id: int = self._graph.uid
        self._length: int = self._graph.n_nodes
        self._names: tuple[bytes, ...] = ()
        self._found: list[FoundTensor] = []
        """The tensors of `_names` that the split has."""
        self._keys = keys.of(self._shape()) if keys and self._length else None
        self._pieces: dict[Hashable, Graph] = {} if self._keys else {(0, self._length): self._graph}
        """The graph of each range of nodes that has been launched, and of each key of `finish_replacing`."""
        self._memory: list[object] = []
        """The buffers that those graphs point to."""
        self._done = 0
        self._status = SUCCESS
        self._is_vulkan: bool = calls.ggml_backend_name(backend).startswith(b"Vulkan")
        self._sizing_stop = self._length
        """Where the next piece ends at the latest. See SIZING_NODES."""

    def is_current(self) -> bool:
        """Return whether the split at its address is still this one. llama.cpp gives those of a new graph new ids."""
        return bool(self._graph.uid == self._id != 0)

    def run(self, handler: Callable[["GraphSplit"], None]) -> int:
        """Let `handler` compute it, and return a ggml_status."""
        self._done, self._status, self._sizing_stop = 0, SUCCESS, self._length
        if self._length:  # `empty_split` has left it none.
            handler(self)
        return self._status

    @property
    def nodes(self) -> NDArray[np.intp]:
        """The addresses of its tensors in the order of computation, shape [nodes]."""
        return _array_at(self._graph.nodes, self._graph.n_nodes, np.intp)

    @property
    def device(self) -> int | None:
        return P.from_address(self._backend + BACKEND_DEVICE * POINTER_BYTES).value

    def find(self, names: tuple[bytes, ...]) -> list[FoundTensor]:
        """Return those of the named tensors that it has, in the order of computation."""
        if names != self._names:
            self._names, self._found = names, sorted(filter(None, map(self._search, names)))
        return self._found

    def second_sources(self, operation: int) -> set[int]:
        """Return the addresses of the second operands of all its nodes with this ggml_op."""
        return set(_sources_of(self.nodes, operation, 1).tolist())

    def launch(self, stop: int) -> None:
        """Start the nodes before the index `stop` that have not run yet, without waiting for them."""
        if self._sizing_stop < stop:
            sizing_stop, self._sizing_stop = self._sizing_stop, self._length
            self.launch(sizing_stop)
        if stop > self._done and self._status == SUCCESS:
            piece = self._pieces.get((self._done, stop)) or self._cut(self._done, stop)
            self._status, self._done = self._compute(self._backend, C.addressof(piece)), stop
            if self._is_vulkan and piece.n_nodes < SIZING_NODES:
                self._sizing_stop = stop + SIZING_NODES

    def skip(self, stop: int) -> None:
        """Leave out the nodes before the index `stop`."""
        self._done = stop

    def wait(self) -> None:
        """Wait for the device, which also copies the split's inputs asynchronously."""
        self._calls.ggml_backend_synchronize(self._backend)

    def finish(self) -> None:
        """Start the remaining nodes without waiting for them. If this is not called, they are skipped."""
        self.launch(self._length)

    def finish_replacing(self, place: int, key: Hashable, build: Callable[[], Replacement]) -> None:
        """Start the whole split, with other nodes instead of the one at `place`. They are built once for each `key`."""
        if key not in self._pieces:
            nodes, replacement = self.nodes, build()
            self._memory.append(replacement)
            self._add_piece(key, nodes[:place], replacement.nodes, nodes[place + 1 :])
        self._status, self._done = self._compute(self._backend, C.addressof(self._pieces[key])), self._length

    def _cut(self, start: int, stop: int) -> Graph:
        return self._add_piece((start, stop), self.nodes[start:stop])

    def _add_piece(self, name: Hashable, *parts: NDArray[np.intp] | list[int]) -> Graph:
        """Return a new graph of the nodes in `parts`."""
        nodes = np.concatenate(([self._keys.node_for(name)], *parts) if self._keys else parts)
        self._memory.append(nodes)
        piece = self._pieces[name] = Graph.from_buffer_copy(self._graph)
        piece.nodes, piece.n_nodes, piece.uid = address_of(nodes), len(nodes), next(_piece_ids)
        return piece

    def _shape(self) -> int:
        """Return a checksum of the nodes' rows, their addresses, which tell the recurrent states, and the masks' KV cells."""
        nodes = self.nodes
        rows, addresses = _fields_of(nodes, Tensor.ne.offset + POINTER_BYTES), _fields_of(nodes, Tensor.data.offset)
        masks = _sources_of(nodes, operation_number(self._calls, b"FLASH_ATTN_EXT"), MASK_SOURCE)
        return hash(((rows + addresses).tobytes(), _fields_of(masks, Tensor.ne.offset).tobytes()))

    def _search(self, name: bytes) -> FoundTensor | None:
        if not (tensor := self._calls.ggml_graph_get_tensor(self.address, name)):
            return None
        nodes = C.string_at(self._graph.nodes, self._length * POINTER_BYTES)
        offset = nodes.find(pointer := tensor.to_bytes(POINTER_BYTES, sys.byteorder))
        while offset > 0 and offset % POINTER_BYTES:
            offset = nodes.find(pointer, offset + 1)
        place, found = max(0, offset) // POINTER_BYTES, Tensor.from_address(tensor)
        is_first = offset >= 0 and bool(found.flags & COMPUTE_FLAG) and not self._computes_before(place)
        return FoundTensor(place, name, tensor, math.prod(found.ne[:]), is_first)

    def _computes_before(self, place: int) -> bool:
        idle, earlier = idle_operations(self._calls), (Tensor.from_address(int(node)) for node in self.nodes[:place])
        return any(node.flags & COMPUTE_FLAG and node.op not in idle for node in earlier)


class GraphRunner:
    """Intercepts the splits of one llama.cpp context."""

    def __init__(self, calls: Any) -> None:
        calls.declare(_SIGNATURES)
        self._calls = calls
        self._computes: dict[int, Any] = {}
        """The original `graph_compute` of each of the context's backends."""
        self._hook = _GraphCompute(self._on_split)
        self._hook_address = P.from_buffer(self._hook).value
        self._slots: list[tuple[P, int | None]] = []
        """Each backend's pointer to `graph_compute`, and its original value."""
        self._handler: Callable[[GraphSplit], None] = GraphSplit.finish
        self._error: Exception | None = None
        self._splits: dict[int, GraphSplit] = {}
        """The splits of the latest graph, by their address."""
        self.uses_graph_keys = False
        """Whether each shape of the graphs to come keeps its own CUDA graph (`graph_keys.py`)."""
        self._cuda_slots: dict[int, tuple[P, int | None]] = {}
        """The entries of `_slots` for CUDA's backends."""
        self._keys: defaultdict[int, GraphKeys] = defaultdict(GraphKeys)
        """The keys of each split, by its address, which tells its place in the graph."""

    @property
    def backends(self) -> Collection[int]:
        return self._computes.keys()

    @contextmanager
    def attaching(self, on_backend: Callable[[int], None] | None = None) -> Iterator[None]:
        """Record the backends of the context that is created in this block. llama.cpp's C API does not expose them.

        `on_backend` is given the address of each one before llama.cpp uses it.
        """
        self._computes, self._slots, self._splits = {}, [], {}
        self._cuda_slots, self._keys = {}, defaultdict(GraphKeys)
        with ExitStack() as undo:
            for device in known_devices(self._calls):
                original = _InitBackend(P.from_address(device + INIT_BACKEND * POINTER_BYTES).value or 0)
                recorder = self._recorder(original, on_backend)
                undo.enter_context(replaced(device, INIT_BACKEND, recorder))
            yield
        if not all(self._computes.values()):
            raise _unknown_layout()

    def decode(self, context: int | None, batch: Batch, handler: Callable[[GraphSplit], None] | None) -> int:
        """Run llama_decode, and return its result. `handler` computes every split; its exception is raised here."""
        self._handler, self._error = handler or GraphSplit.finish, None
        keyed_slots = self._cuda_slots.values() if self.uses_graph_keys else ()
        slots = self._slots if handler else keyed_slots
        for slot, _ in slots:
            slot.value = self._hook_address
        try:
            code: int = self._calls.llama_decode(context, batch)
        finally:
            for slot, original in slots:
                slot.value = original
        if self._error is not None:
            raise self._error
        return code

    def _recorder(self, init_backend: Callable[[int, int], int | None], on_backend: Callable[[int], None] | None) -> Any:
        def record(device: int, params: int) -> int | None:
            if backend := init_backend(device, params):
                pointers = (P * (BACKEND_DEVICE + 1)).from_address(backend)
                is_known = pointers[BACKEND_DEVICE] == device
                self._computes[backend] = _GraphCompute(pointers[GRAPH_COMPUTE] or 0) if is_known else None
                self._slots.append((P.from_address(backend + GRAPH_COMPUTE * POINTER_BYTES), pointers[GRAPH_COMPUTE]))
                if is_known and self._calls.ggml_backend_name(backend).startswith(b"CUDA"):
                    self._cuda_slots[backend] = self._slots[-1]
                if is_known and on_backend is not None:
                    on_backend(backend)
            return backend

        return _InitBackend(record)

    def _on_split(self, backend: int, graph: int) -> int:
        try:
            split = self._splits.get(graph)
            if split is not None and not split.is_current():
                split, self._splits = None, {}
            if split is None:
                keys = self._keys[graph] if self.uses_graph_keys and backend in self._cuda_slots else None
                split = self._splits[graph] = GraphSplit(self._calls, backend, graph, self._computes[backend], keys)
            return split.run(self._handler)
        except Exception as error:  # ctypes would only print it
            self._error = error
            return FAILED


def known_devices(calls: Any) -> list[int]:
    """Return the addresses of all devices. Raises UnsupportedModel if their struct has an unknown layout."""
    calls.declare(_SIGNATURES)
    devices = [calls.ggml_backend_dev_get(index) for index in range(calls.ggml_backend_dev_count())]
    for device in devices:
        if P.from_address(device + DEVICE_REGISTRY * POINTER_BYTES).value != calls.ggml_backend_dev_backend_reg(device):
            raise _unknown_layout()
    return devices


@cache
def operation_number(calls: Any, name: bytes) -> int:
    """Return the ggml_op of a name such as ROPE. The numbers differ between releases."""
    return next(operation for operation in count() if calls.ggml_op_name(operation) == name)


@cache
def idle_operations(calls: Any) -> frozenset[int]:
    return frozenset(operation_number(calls, name) for name in IDLE_OPERATIONS)


@contextmanager
def replaced(struct: int, index: int, function: Any) -> Iterator[None]:
    """Replace a struct's function pointer for the duration of the block."""
    pointer = P.from_address(struct + index * C.sizeof(P))
    original, pointer.value = pointer.value, P.from_buffer(function).value
    try:
        yield
    finally:
        pointer.value = original


def wrap(struct: int, index: int, prototype: Any, function: Callable[..., Any]) -> Any:
    """Replace a struct's function for good, and return the hook, which the caller must keep alive.

    `function` gets the original or None, and then the arguments.
    """
    slot = P.from_address(struct + index * POINTER_BYTES)
    hook = prototype(partial(function, prototype(slot.value) if slot.value else None))
    slot.value = P.from_buffer(hook).value
    return hook


def _sources_of(nodes: NDArray[np.intp], operation: int, index: int) -> NDArray[np.intp]:
    """Return the address of the operand `index` of each of the nodes that has this ggml_op, and such an operand."""
    operations = _fields_of(nodes, Tensor.op.offset).astype(np.int32)  # It is the lower half of its word.
    sources = _fields_of(nodes[operations == operation], Tensor.src.offset + index * POINTER_BYTES)
    return sources[sources.nonzero()]


def _fields_of(tensors: NDArray[np.intp], offset: int) -> NDArray[np.intp]:
    """Return the word at a byte offset in each of the tensors at these addresses."""
    return _address_space(offset).take(tensors // POINTER_BYTES)


@cache
def _address_space(start: int) -> NDArray[np.intp]:
    """Return all memory from the address `start` on as words. Only those of known tensors may be read."""
    return np.frombuffer(memoryview((C.c_char * ADDRESS_SPACE_BYTES).from_address(start)), np.intp)


def _array_at(address: int, length: int, dtype: type[np.generic]) -> NDArray[Any]:
    return np.frombuffer(memory_at(address, length * np.dtype(dtype).itemsize), dtype)


def _unknown_layout() -> UnsupportedModel:
    return UnsupportedModel("this llama.cpp has another layout of its backends than its release", setup_advice())
