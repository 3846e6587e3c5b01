"""Runs llama.cpp's compute graph in pieces, so that the worker can read and write tensors in the middle of a pass.

llama.cpp's own eval callback would enter Python for every graph node, which takes longer than a GPU needs for the pass.
Instead, each backend's `graph_compute` is wrapped. Python then runs once per split, the part of the graph that one device
computes, and ggml finds the tensors by name.
"""

import ctypes as C
import sys
from collections.abc import Callable, Collection, Iterator
from contextlib import ExitStack, contextmanager
from typing import Any

import numpy as np
from numpy.typing import NDArray

from dsd_core.backends.llama_cpp.native.layouts import Batch, Graph, Tensor
from dsd_core.backends.llama_cpp.native.library import INSTALL
from dsd_core.backends.llama_cpp.worker.batch import memory_at
from dsd_core.errors import UnsupportedModel

INIT_BACKEND, DEVICE_REGISTRY = 5, 15
"""Pointer indices in the struct ggml_backend_device: of `init_backend`, and of `reg`, which follows the functions."""
GRAPH_COMPUTE, BACKEND_DEVICE = 13, 17
"""Pointer indices in the struct ggml_backend: of `graph_compute`, and of `device`, which follows the functions."""
SUCCESS, FAILED = 0, -1
"""Values of ggml_status."""

P = C.c_void_p
POINTER_BYTES = C.sizeof(P)
_InitBackend = C.CFUNCTYPE(P, P, P)
_GraphCompute = C.CFUNCTYPE(C.c_int, P, P)
_SIGNATURES: dict[str, tuple[Any, ...]] = {
    "ggml_backend_dev_backend_reg": (P, P),
    "ggml_backend_synchronize": (None, P),
    "ggml_graph_get_tensor": (P, P, C.c_char_p),
}


class GraphSplit:
    """The nodes that one device computes in a row, and how far it has got. Valid only while its handler runs."""

    def __init__(self, calls: Any, backend: int, graph: int, compute: Callable[[int, int], int]) -> None:
        self._calls = calls
        self._backend = backend
        self._address = graph
        self._graph = Graph.from_address(graph)
        self._compute = compute
        self._done = 0
        self.status = SUCCESS

    @property
    def nodes(self) -> NDArray[np.intp]:
        """The addresses of its tensors in the order of computation, shape [nodes]."""
        return _array_at(self._graph.nodes, self._graph.n_nodes, np.intp)

    def find(self, names: Collection[bytes]) -> list[tuple[int, bytes, int]]:
        """Return the index, name and address of each of these tensors that it has, in the order of computation."""
        nodes = memory_at(self._graph.nodes, self._graph.n_nodes * POINTER_BYTES).tobytes()
        found = []
        for name in names:
            if tensor := self._calls.ggml_graph_get_tensor(self._address, name):
                offset = nodes.find(pointer := tensor.to_bytes(POINTER_BYTES, sys.byteorder))
                while offset > 0 and offset % POINTER_BYTES:
                    offset = nodes.find(pointer, offset + 1)
                found.append((max(0, offset) // POINTER_BYTES, name, tensor))  # an input is no node, and counts as the first
        return sorted(found)

    def second_sources(self, operation: int) -> set[int]:
        """Return the addresses of the second operands of all its nodes with this ggml_op."""
        nodes = self.nodes
        first = int(nodes.min())
        # A graph's tensors lie in one block, so numpy can gather a field of each.
        words = _array_at(first, (int(nodes.max()) - first + C.sizeof(Tensor)) // 4, np.int32)
        matching = nodes[words[(nodes - first + Tensor.op.offset) // 4] == operation]
        return set(words.view(np.intp)[(matching - first + Tensor.src.offset) // C.sizeof(P) + 1].tolist())

    def run_through(self, index: int) -> None:
        """Compute up to and including node `index`, and wait until its tensor can be read and written."""
        self._launch(index + 1)
        self.wait()

    def wait(self) -> None:
        """Wait for the device, which also copies the split's inputs asynchronously."""
        self._calls.ggml_backend_synchronize(self._backend)

    def finish(self) -> None:
        """Start the remaining nodes without waiting for them. If this is not called, they are skipped."""
        if self._done:
            self._launch(self._graph.n_nodes)
        else:  # the original has an id by which a GPU backend recognises it
            self.status = self._compute(self._backend, self._address)

    def _launch(self, stop: int) -> None:
        if stop > self._done and self.status == SUCCESS:
            view = Graph.from_buffer_copy(self._graph)
            view.nodes, view.n_nodes, view.uid = view.nodes + self._done * POINTER_BYTES, stop - self._done, 0
            self.status, self._done = self._compute(self._backend, C.addressof(view)), stop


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

    @contextmanager
    def attaching(self, on_backend: Callable[[int], None] | None = None) -> Iterator[None]:
        """Record the backends of the context that is created in this block. llama.cpp's C API does not expose them.

        `on_backend` is given the address of each one before llama.cpp uses it.
        """
        self._computes, self._slots = {}, []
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
        slots = self._slots if handler else []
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
                if is_known and on_backend is not None:
                    on_backend(backend)
            return backend

        return _InitBackend(record)

    def _on_split(self, backend: int, graph: int) -> int:
        if not Graph.from_address(graph).n_nodes:  # `IdleHead` has emptied it
            return SUCCESS
        try:
            split = GraphSplit(self._calls, backend, graph, self._computes[backend])
            self._handler(split)
        except Exception as error:  # ctypes would only print it
            self._error = error
            return FAILED
        return split.status


def known_devices(calls: Any) -> list[int]:
    """Return the addresses of all devices. Raises UnsupportedModel if their struct has an unknown layout."""
    calls.declare(_SIGNATURES)
    devices = [calls.ggml_backend_dev_get(index) for index in range(calls.ggml_backend_dev_count())]
    for device in devices:
        if P.from_address(device + DEVICE_REGISTRY * POINTER_BYTES).value != calls.ggml_backend_dev_backend_reg(device):
            raise _unknown_layout()
    return devices


@contextmanager
def replaced(struct: int, index: int, function: Any) -> Iterator[None]:
    """Replace a struct's function pointer for the duration of the block."""
    pointer = P.from_address(struct + index * C.sizeof(P))
    original, pointer.value = pointer.value, P.from_buffer(function).value
    try:
        yield
    finally:
        pointer.value = original


def _array_at(address: int, count: int, dtype: type[np.generic]) -> NDArray[Any]:
    return np.frombuffer(memory_at(address, count * np.dtype(dtype).itemsize), dtype)


def _unknown_layout() -> UnsupportedModel:
    return UnsupportedModel("this llama.cpp has another layout of its backends than its release", f"run {INSTALL}")
