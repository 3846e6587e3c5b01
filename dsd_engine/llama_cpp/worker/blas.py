"""Keeps llama.cpp's BLAS backend, which the macOS wheel and conda's CPU builds have, away from the LM head.

From 32 rows on, that backend takes every matrix in host memory, expands it to float32, and keeps the largest copy: gigabytes
for an LM head. The layers keep it on a CPU, where it can speed prefill up several times.
"""

import ctypes as C
from collections.abc import Callable
from typing import Any

from dsd_engine.llama_cpp.native.library import Library
from dsd_engine.llama_cpp.native.private_abi import DEVICE_REGISTRY, SUPPORTS_OP
from dsd_engine.llama_cpp.worker.devices import accelerators, has_accelerator

SupportsOp = C.CFUNCTYPE(C.c_bool, C.c_void_p, C.c_void_p)
_SIGNATURES: dict[str, tuple[Any, ...]] = {
    "ggml_backend_dev_backend_reg": (C.c_void_p, C.c_void_p),
    "ggml_backend_unload": (None, C.c_void_p),
    "ggml_nelements": (C.c_int64, C.c_void_p),
    "ggml_nrows": (C.c_int64, C.c_void_p),
}

_callbacks: list[Any] = []
"""llama.cpp stores only their addresses."""


def restrict_blas(library: Library, max_features: int) -> None:
    """Let BLAS compute only products of at most `max_features` output features. The CPU backend computes the others.

    With 0, or if the device's struct has an unknown layout, BLAS is unloaded, which renumbers the devices.
    """
    if not has_accelerator(library):
        return
    calls = library.calls
    calls.declare(_SIGNATURES)
    unwanted = set()
    for device in accelerators(library):
        backend = calls.ggml_backend_dev_backend_reg(device)
        pointers = (C.c_void_p * (DEVICE_REGISTRY + 1)).from_address(device)
        if max_features and pointers[DEVICE_REGISTRY] == backend and (supports_op := pointers[SUPPORTS_OP]):
            _callbacks.append(_restricted(calls, SupportsOp(supports_op), max_features))
            pointers[SUPPORTS_OP] = C.cast(_callbacks[-1], C.c_void_p)
        else:
            unwanted.add(backend)
    for backend in unwanted:
        calls.ggml_backend_unload(backend)


def _restricted(calls: Any, supports_op: Callable[[int, int], bool], max_features: int) -> Any:
    def supports_small_op(device: int, tensor: int) -> bool:
        return supports_op(device, tensor) and calls.ggml_nelements(tensor) <= max_features * calls.ggml_nrows(tensor)

    return SupportsOp(supports_small_op)
