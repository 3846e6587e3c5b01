"""Merges the copies with which llama.cpp saves and restores cells on a GPU.

llama.cpp makes one copy for each tensor and each run of neighbouring cells, and waits for the GPU every time. Sessions that
decode together take cells in turn, so their runs are a few cells long. The copies are therefore recorded instead, and runs that
lie close together are moved in one, along with the cells between them.

Only releases before 1.0 need this. The GPU backends of 1.0 move many runs in one call, which is not recorded.
"""

import ctypes as C
from collections import defaultdict
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from functools import partial
from typing import Any

import numpy as np

from dsd_engine.llama_cpp.native.private_abi import ALLOC_BUFFER, GET_BASE, GET_TENSOR, POINTER_BYTES, SET_TENSOR
from dsd_engine.llama_cpp.worker.batch import memory_at
from dsd_engine.llama_cpp.worker.graph_runner import P, replaced

COMPUTE_USAGE = 2
"""The ggml_backend_buffer_usage of a buffer that llama.cpp may replace at any time."""
MAX_GAP_BYTES = 64 << 10
"""The longest gap that a copy bridges. PCIe moves about this much in the time that starting another copy takes."""
MAX_RECORDED_BYTES = 512 << 10
"""A longer run is copied at once, which spares it a second copy in host memory."""

_Allocate = C.CFUNCTYPE(P, P, C.c_size_t)
_GetBase = C.CFUNCTYPE(P, P)
_Copy = C.CFUNCTYPE(None, P, P, P, C.c_size_t, C.c_size_t)
_SIGNATURES: dict[str, tuple[Any, ...]] = {
    "ggml_backend_dev_buffer_type": (P, P),
    "ggml_backend_buffer_get_usage": (C.c_int, P),
}

Run = tuple[int, Any]
"""An offset in a tensor, and the host bytes that belong there."""


class CopyBatcher:
    """Knows the GPU buffers of a worker's KV cache, and must outlive its context."""

    def __init__(self, calls: Any, devices: Sequence[int]) -> None:
        calls.declare(_SIGNATURES)
        self._buffer_types = [calls.ggml_backend_dev_buffer_type(device) for device in devices]
        self._calls = calls
        self._buffers: list[int] = []
        self._unused: dict[int, int | None] = {}
        """The original `get_base` of each buffer that has no tensor yet. Its first call shows what the buffer is for."""
        self._hook = _GetBase(self._on_first_use)

    def forget(self) -> None:
        """Forget the buffers of the previous context, which has been freed."""
        self._buffers.clear()
        self._unused.clear()

    @contextmanager
    def attaching(self) -> Iterator[None]:
        """Record the buffers of the context that is created in this block. llama.cpp's C API does not expose them."""
        with ExitStack() as undo:
            for buffer_type in self._buffer_types:
                original = _Allocate(_slot(buffer_type, ALLOC_BUFFER).value or 0)
                undo.enter_context(replaced(buffer_type, ALLOC_BUFFER, _Allocate(partial(self._allocate, original))))
            yield

    @contextmanager
    def batching(self) -> Iterator[None]:
        """Defer the block's copies to its end. What it saves must be neither read nor freed before then."""
        with ExitStack() as batches:
            for buffer in self._buffers:
                batches.enter_context(_batched(buffer))
            yield

    def _allocate(self, original: Any, buffer_type: int, nbytes: int) -> Any:
        if buffer := original(buffer_type, nbytes):
            slot = _slot(buffer, GET_BASE)
            self._unused[buffer], slot.value = slot.value, P.from_buffer(self._hook).value
        return buffer

    def _on_first_use(self, buffer: int) -> Any:
        original = _slot(buffer, GET_BASE).value = self._unused.pop(buffer)
        if self._calls.ggml_backend_buffer_get_usage(buffer) != COMPUTE_USAGE:
            self._buffers.append(buffer)
        return _GetBase(original)(buffer) if original else None


@contextmanager
def _batched(buffer: int) -> Iterator[None]:
    download, upload = (_Copy(_slot(buffer, index).value or 0) for index in (GET_TENSOR, SET_TENSOR))
    downloads, uploads = defaultdict[int, list[Run]](list), defaultdict[int, list[Run]](list)

    def on_download(_: int, tensor: int, host: int, offset: int, nbytes: int) -> None:
        if nbytes > MAX_RECORDED_BYTES:
            download(buffer, tensor, host, offset, nbytes)
        else:
            downloads[tensor].append((offset, memory_at(host, nbytes).cast("B")))

    def on_upload(_: int, tensor: int, host: int, offset: int, nbytes: int) -> None:
        if nbytes > MAX_RECORDED_BYTES:
            upload(buffer, tensor, host, offset, nbytes)
        else:
            uploads[tensor].append((offset, C.string_at(host, nbytes)))

    with replaced(buffer, GET_TENSOR, _Copy(on_download)), replaced(buffer, SET_TENSOR, _Copy(on_upload)):
        yield
    for tensor, runs in downloads.items():
        for start, stop, near in _merged(runs):
            staged = np.empty(stop - start, np.uint8)
            download(buffer, tensor, staged.ctypes.data, start, stop - start)
            view = staged.data
            for offset, data in near:
                data[:] = view[offset - start : offset - start + len(data)]
    for tensor, runs in uploads.items():
        for start, stop, near in _merged(runs):
            staged = np.empty(stop - start, np.uint8)
            if sum(len(data) for _, data in near) < stop - start:  # The gaps hold other sessions' cells.
                download(buffer, tensor, staged.ctypes.data, start, stop - start)
            view = staged.data
            for offset, data in near:
                view[offset - start : offset - start + len(data)] = data
            upload(buffer, tensor, staged.ctypes.data, start, stop - start)


def _merged(runs: Sequence[Run]) -> Iterator[tuple[int, int, list[Run]]]:
    """Yield the first and last offset of each group of runs that lie close together, and its runs."""
    near: list[Run] = []
    stop = 0
    for offset, data in sorted(runs, key=lambda run: run[0]):
        if near and offset - stop > MAX_GAP_BYTES:
            yield near[0][0], stop, near
            near = []
        near.append((offset, data))
        stop = max(stop, offset + len(data))
    yield near[0][0], stop, near


def _slot(struct: int, index: int) -> P:
    return P.from_address(struct + index * POINTER_BYTES)
