"""The table of all slots and offsets that DSD uses in ggml's private structs. They are the same in all supported releases.

No header promises them. `make llama` checks the table against a release's source, and `layout_check.py` against each library
that a worker loads.
"""

import ctypes as C

POINTER_BYTES = C.sizeof(C.c_void_p)

SLOTS: dict[tuple[str, str], int] = {}
"""The index of each member that DSD reads or replaces, by C struct and member. A struct counts as an array of pointers."""


def _slot(struct: str, member: str, index: int) -> int:
    SLOTS[struct, member] = index
    return index


INIT_BACKEND = _slot("ggml_backend_device", "iface.init_backend", 5)
GET_BUFFER_TYPE = _slot("ggml_backend_device", "iface.get_buffer_type", 6)
SUPPORTS_OP = _slot("ggml_backend_device", "iface.supports_op", 9)
OFFLOAD_OP = _slot("ggml_backend_device", "iface.offload_op", 11)
DEVICE_REGISTRY = _slot("ggml_backend_device", "reg", 15)

GET_TENSOR_ASYNC = _slot("ggml_backend", "iface.get_tensor_async", 4)
GRAPH_COMPUTE = _slot("ggml_backend", "iface.graph_compute", 13)
GRAPH_OPTIMIZE = _slot("ggml_backend", "iface.graph_optimize", 16)
BACKEND_DEVICE = _slot("ggml_backend", "device", 17)

GET_NAME = _slot("ggml_backend_buffer_type", "iface.get_name", 0)
ALLOC_BUFFER = _slot("ggml_backend_buffer_type", "iface.alloc_buffer", 1)

# CUDA and Metal know their buffers by `free_buffer`, so that slot must never be replaced.
GET_BASE = _slot("ggml_backend_buffer", "iface.get_base", 1)
SET_TENSOR = _slot("ggml_backend_buffer", "iface.set_tensor", 4)
GET_TENSOR = _slot("ggml_backend_buffer", "iface.get_tensor", 5)

BUFFER_TYPE_POINTERS = 16
"""An upper bound on the size of ggml_backend_buffer_type, in pointers."""
BUFFER_WORDS = 32
"""The words of ggml_backend_buffer that are searched for `size`. It follows `context`, whose place differs between releases."""
SPLIT_INPUTS = -8
"""The offset in bytes of `n_inputs` from `graph` in ggml_backend_sched_split."""

CustomOperation = C.CFUNCTYPE(None, C.c_void_p, C.c_int, C.c_int, C.c_void_p)


class CustomParams(C.Structure):
    """The ggml_custom_op_params struct."""

    _fields_ = (("fun", CustomOperation), ("n_tasks", C.c_int), ("userdata", C.c_void_p))


class Graph(C.Structure):
    """The ggml_cgraph struct."""

    _fields_ = (
        *((name, C.c_int32) for name in ("size", "n_nodes", "n_leafs")),
        *((name, C.c_void_p) for name in ("nodes", "grads", "grad_accs", "leafs", "use_counts")),
        ("visited_hash_set", C.c_void_p * 3),
        ("order", C.c_int32),
        ("uid", C.c_uint64),
    )
