"""Checks a loaded library against `private_abi.py`, without writing into it. Many builds report the same version.

Each slot is found by passing a struct of our own to the public function that uses it, and noting which slot that calls or
returns. No public function uses `graph_optimize` or a split's `n_inputs`, so only `make llama` checks those two.
"""

import ctypes as C
import sysconfig
from collections.abc import Iterator
from functools import partial
from typing import Any

from dsd_engine.llama_cpp.native import private_abi as abi
from dsd_engine.llama_cpp.native.layouts import F32, InitParams, Struct, Tensor

DECOY_SLOTS = 64
"""More than twice the pointers of the largest struct."""
POOL_BYTES, POOL_ALIGNMENT = 16 << 10, 16
"""Enough for two small tensors and their graph, aligned as ggml requires."""
MAX_GROWTH_BYTES = 4 << 10
"""The space that is left for the fields that a release appends to a struct."""
F32_BYTES = 4

P, SIZE = C.c_void_p, C.c_size_t
_Recorder = C.CFUNCTYPE(P)

_SIGNATURES: dict[str, tuple[Any, ...]] = {
    "ggml_init": (P, InitParams),
    "ggml_free": (None, P),
    "ggml_new_tensor_1d": (P, P, C.c_int, C.c_int64),
    "ggml_view_1d": (P, P, P, C.c_int64, SIZE),
    "ggml_get_data": (P, P),
    "ggml_new_graph_custom": (P, P, SIZE, C.c_bool),
    "ggml_build_forward_expand": (None, P, P),
    "ggml_backend_dev_init": (P, P, C.c_char_p),
    "ggml_backend_dev_buffer_type": (P, P),
    "ggml_backend_dev_supports_op": (C.c_bool, P, P),
    "ggml_backend_dev_offload_op": (C.c_bool, P, P),
    "ggml_backend_dev_backend_reg": (P, P),
    "ggml_backend_get_device": (P, P),
    "ggml_backend_graph_compute_async": (C.c_int, P, P),
    "ggml_backend_tensor_get_async": (None, P, P, P, SIZE, SIZE),
    "ggml_backend_tensor_get": (None, P, P, SIZE, SIZE),
    "ggml_backend_tensor_set": (None, P, P, SIZE, SIZE),
    "ggml_backend_buft_name": (C.c_char_p, P),
    "ggml_backend_buft_alloc_buffer": (P, P, SIZE),
    "ggml_backend_buffer_get_base": (P, P),
}


class _Decoy:
    """Stands in for any of the backends' structs. Each slot is a function that only notes its index."""

    def __init__(self) -> None:
        self._called: int | None = None
        self._result = C.create_string_buffer(1)
        self._recorders = [_Recorder(partial(self._record, index)) for index in range(DECOY_SLOTS)]
        self._slots = (P * DECOY_SLOTS)(*(P.from_buffer(recorder).value for recorder in self._recorders))
        self.address = C.addressof(self._slots)

    def slot_used_by(self, function: Any, *arguments: Any) -> int | None:
        """Call a function, and return the index of the slot that it called last, or else of the one that it returned."""
        self._called = None
        result = function(*arguments)
        if self._called is None and result in self._slots[:]:
            return self._slots[:].index(result)
        return self._called

    def _record(self, index: int) -> int:
        self._called = index
        return C.addressof(self._result)


def returns_more_than(function: Any, struct: Struct) -> bool:
    """Return whether a function without arguments returns a larger struct than `struct`. Only x86-64 can tell.

    There, a large result is written to an address that is passed like a first argument. Arm has another register for it.
    """
    # On Windows, `platform.machine()` would start a shell or query WMI in every worker.
    if not sysconfig.get_platform().endswith(("x86_64", "amd64")):
        return False
    unwritten = b"\xa5" * MAX_GROWTH_BYTES
    result = C.create_string_buffer(bytes(C.sizeof(struct)) + unwritten)
    C.cast(function, C.CFUNCTYPE(P, P))(result)
    return unwritten not in result.raw


def find_other_layout(calls: Any) -> str | None:
    """Return the name of the first struct whose layout in the library is not DSD's, or None if all match."""
    calls.declare(_SIGNATURES)
    pool = C.create_string_buffer(POOL_BYTES + POOL_ALIGNMENT)
    start = C.addressof(pool) + -C.addressof(pool) % POOL_ALIGNMENT
    context = calls.ggml_init(InitParams(POOL_BYTES, start, False))
    try:
        tensor = calls.ggml_new_tensor_1d(context, F32, 5)
        view = calls.ggml_view_1d(context, tensor, 3, F32_BYTES)
        if not _is_tensor_known(calls, view, tensor):
            return "ggml_tensor"
        if not _is_graph_known(calls, context, view):
            return "ggml_cgraph"
        return next((struct for struct, expected, found in _slots(calls, tensor) if found != expected), None)
    finally:
        calls.ggml_free(context)


def _is_tensor_known(calls: Any, view: int, source: int) -> bool:
    """`view` shows three floats of `source`, from the second on."""
    found = Tensor.from_address(view)
    has_shape = (found.type, found.buffer, found.ne[:], found.nb[0]) == (F32, None, [3, 1, 1, 1], F32_BYTES)
    has_source = (found.op_params[0], found.src[0], found.view_src, found.view_offs) == (F32_BYTES, source, source, F32_BYTES)
    return bool(has_shape and has_source and found.data == calls.ggml_get_data(view))


def _is_graph_known(calls: Any, context: int, view: int) -> bool:
    capacity = 7
    address = calls.ggml_new_graph_custom(context, capacity, False)
    calls.ggml_build_forward_expand(address, view)
    found = abi.Graph.from_address(address)
    end = address + C.sizeof(abi.Graph)  # ggml puts the array of nodes right after the struct.
    return (found.size, found.n_nodes, found.n_leafs, found.nodes) == (capacity, 1, 1, end)


def _slots(calls: Any, tensor: int) -> Iterator[tuple[str, int, int | None]]:
    """Yield each slot's struct, its index in the table, and its index in the library."""
    decoy = _Decoy()
    used_by, struct = decoy.slot_used_by, decoy.address
    Tensor.from_address(tensor).buffer = struct
    copy = tensor, C.create_string_buffer(F32_BYTES), 0, F32_BYTES

    yield "ggml_backend_device", abi.DEVICE_REGISTRY, used_by(calls.ggml_backend_dev_backend_reg, struct)
    yield "ggml_backend_device", abi.INIT_BACKEND, used_by(calls.ggml_backend_dev_init, struct, None)
    yield "ggml_backend_device", abi.GET_BUFFER_TYPE, used_by(calls.ggml_backend_dev_buffer_type, struct)
    yield "ggml_backend_device", abi.SUPPORTS_OP, used_by(calls.ggml_backend_dev_supports_op, struct, tensor)
    yield "ggml_backend_device", abi.OFFLOAD_OP, used_by(calls.ggml_backend_dev_offload_op, struct, tensor)
    yield "ggml_backend", abi.BACKEND_DEVICE, used_by(calls.ggml_backend_get_device, struct)
    yield "ggml_backend", abi.GRAPH_COMPUTE, used_by(calls.ggml_backend_graph_compute_async, struct, None)
    yield "ggml_backend", abi.GET_TENSOR_ASYNC, used_by(calls.ggml_backend_tensor_get_async, struct, *copy)
    yield "ggml_backend_buffer_type", abi.GET_NAME, used_by(calls.ggml_backend_buft_name, struct)
    yield "ggml_backend_buffer_type", abi.ALLOC_BUFFER, used_by(calls.ggml_backend_buft_alloc_buffer, struct, 1)
    yield "ggml_backend_buffer", abi.GET_BASE, used_by(calls.ggml_backend_buffer_get_base, struct)
    yield "ggml_backend_buffer", abi.SET_TENSOR, used_by(calls.ggml_backend_tensor_set, *copy)
    yield "ggml_backend_buffer", abi.GET_TENSOR, used_by(calls.ggml_backend_tensor_get, *copy)
