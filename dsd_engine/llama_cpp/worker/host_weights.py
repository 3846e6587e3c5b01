"""Loads a projector's weights into host memory, although a GPU computes it.

ggml's scheduler then uploads each weight for the operation that reads it, as in a prefill of spilled layers. An image has
thousands of rows, which share that upload, and the GPU needs memory only for the compute buffer.
"""

import ctypes as C
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from dsd_engine.llama_cpp.native.private_abi import GET_BUFFER_TYPE, INIT_BACKEND, POINTER_BYTES
from dsd_engine.llama_cpp.worker.graph_runner import P, replaced

_InitBackend = C.CFUNCTYPE(P, P, P)
_GetBufferType = C.CFUNCTYPE(P, P)


@contextmanager
def weights_on_host(calls: Any, device: int) -> Iterator[None]:
    """Give the weights that mtmd loads for `device` during the block the CPU's buffer type.

    mtmd has no option for that. It asks the device for its buffer type right after it has created a backend, for the scheduler,
    and at another time for the weights: before in some releases, and afterwards in others.
    """
    calls.declare({"ggml_backend_cpu_buffer_type": (P,), "ggml_backend_dev_buffer_type": (P, P)})
    on_host, on_device = calls.ggml_backend_cpu_buffer_type(), calls.ggml_backend_dev_buffer_type(device)
    init_backend = _InitBackend(P.from_address(device + INIT_BACKEND * POINTER_BYTES).value or 0)
    for_scheduler: list[int] = []

    def create_backend(handle: int, params: int | None) -> Any:
        backend = init_backend(handle, params)
        for_scheduler.append(on_device)
        return backend

    def buffer_type(handle: int) -> Any:
        return for_scheduler.pop() if for_scheduler else on_host

    hooks = _InitBackend(create_backend), _GetBufferType(buffer_type)
    with replaced(device, INIT_BACKEND, hooks[0]), replaced(device, GET_BUFFER_TYPE, hooks[1]):
        yield
