"""The worker's side of offloading: the llama.cpp model parameters that put each tensor on a device or in host memory.

llama.cpp insists on an embedding and an LM head, and reads them into memory even if the span file only has holes for them.
They are loaded into a buffer of our own, whose pages are released at once. Released pages read as zeros, as the holes do.
"""

import ctypes as C
import mmap
import re
from collections.abc import Callable, Mapping, Sequence
from typing import Any

from dsd_engine.llama_cpp.native.devices import CPU, Device
from dsd_engine.llama_cpp.native.library import OnProgress
from dsd_engine.llama_cpp.native.private_abi import ALLOC_BUFFER, BUFFER_TYPE_POINTERS, GET_NAME
from dsd_engine.llama_cpp.native.tensor_names import EXPERTS, FEED_FORWARD
from dsd_engine.model.host_memory import private_block, release_pages

LAZY_MODE_ON = 2
"""The llama_lazy_mode in which large lookup tables are read from the disk."""

_GetName = C.CFUNCTYPE(C.c_void_p, C.c_void_p)
_Allocate = C.CFUNCTYPE(C.c_void_p, C.c_void_p, C.c_size_t)
_SIGNATURES: dict[str, tuple[Any, ...]] = {
    "ggml_backend_cpu_buffer_type": (C.c_void_p,),
    "ggml_backend_cpu_buffer_from_ptr": (C.c_void_p, C.c_void_p, C.c_size_t),
}


class _Override(C.Structure):
    """The llama_model_tensor_buft_override struct."""

    _fields_ = (("pattern", C.c_char_p), ("buft", C.c_void_p))


class TensorPlacement:
    """Applies the fields of `Offload.request`. It must outlive the model, since llama.cpp keeps pointers into it."""

    def __init__(self, calls: Any, devices: Sequence[Device], fields: Mapping[str, Any]) -> None:
        calls.declare(_SIGNATURES)
        self._calls = calls
        self._devices = devices
        self._fields = fields
        self._holes: list[mmap.mmap] = []
        self._referenced: list[Any] = []
        self._percent = 0
        self.on_progress: Callable[[int], None] = lambda percent: None
        """Is called whenever another percent of the weights has been loaded."""

    def apply(self, params: Any) -> None:
        """Fill in the devices, the layer split and the buffer overrides of a llama_model_params."""
        # Both lists are NULL-terminated. No device means CPU only.
        handles = [self._calls.ggml_backend_dev_get(device.index) for device in self._devices if device.kind != CPU]
        params.devices = self._pointer((C.c_void_p * (len(handles) + 1))(*handles))
        if len(handles) > 1:
            params.tensor_split = self._pointer((C.c_float * 128)(*self._fields["tensor_split"]))
        if "gpu_layers" in self._fields:
            params.n_gpu_layers = self._fields["gpu_layers"]
        if self._fields.get("lazy"):  # By default, an integrated GPU would have the tables loaded.
            params.lazy_mode = LAZY_MODE_ON
        if overrides := self._overrides():
            params.tensor_buft_overrides = self._pointer((_Override * (len(overrides) + 1))(*overrides))
        params.progress_callback = self._pointer(OnProgress(self._on_tensor))

    def _overrides(self) -> list[_Override]:
        overrides = []
        if holes := self._fields.get("holes"):
            # Buffers are filled in the order of their names, so the holes are gone before the weights arrive.
            absent = self._host_buffer_type(b"ABSENT")
            absent[ALLOC_BUFFER] = self._pointer(_Allocate(self._allocate_holes))
            overrides.append(_Override(_any_of(holes), self._pointer(absent)))
        plain = self._pointer(self._host_buffer_type(b"CPU_PLAIN"))
        if on_host := self._fields.get("on_host"):
            overrides.append(_Override(_any_of(on_host), plain))
        # For the CPU's own buffer type, llama.cpp substitutes the GPU's pinned one.
        host_ffn, pinned = self._fields.get("host_ffn", 0), self._fields.get("pinned_layers", 0)
        divided, spilled = (host_ffn, FEED_FORWARD) if host_ffn else (self._fields.get("host_experts", 0), EXPERTS)
        for layers, tensors, buffer_type in (
            (range(min(divided, pinned)), spilled, self._calls.ggml_backend_cpu_buffer_type()),
            (range(pinned, divided), spilled, plain),
            (range(pinned, self._fields.get("cpu_layers", 0)), r"\.", plain),
        ):
            if layers:
                overrides.append(_Override(rf"^blk\.({'|'.join(map(str, layers))}){tensors}".encode(), buffer_type))
        if len(self._devices) > 1:
            # Any override turns llama.cpp's own pipelining off. It keeps four copies of the mask, to overlap the micro-batches
            # of a pass, of which ours have only one.
            overrides.append(_Override(_any_of([]), plain))
        return overrides

    def _host_buffer_type(self, name: bytes) -> "C.Array[C.c_void_p]":
        """Return a renamed copy of the CPU's buffer type. llama.cpp gives it a separate buffer, and repacks nothing in it."""
        buffer_type = (C.c_void_p * BUFFER_TYPE_POINTERS)()
        C.memmove(buffer_type, self._calls.ggml_backend_cpu_buffer_type(), C.sizeof(buffer_type))
        text = C.create_string_buffer(name)
        buffer_type[GET_NAME] = self._pointer(_GetName(lambda _: C.addressof(text)))
        return buffer_type

    def _allocate_holes(self, _: int, nbytes: int) -> Any:
        try:
            self._holes.append(private_block(nbytes))
        except OSError:
            return None
        return self._calls.ggml_backend_cpu_buffer_from_ptr(_address(self._holes[-1]), nbytes)

    def _on_tensor(self, progress: float, _: None) -> bool:
        for block in self._holes:
            release_pages(_address(block), len(block))
        if (percent := int(100 * progress)) > self._percent:
            self._percent = percent
            self.on_progress(percent)
        return True

    def _pointer(self, value: Any) -> C.c_void_p:
        self._referenced.append(value)
        return C.cast(value, C.c_void_p)


def _any_of(names: Sequence[str]) -> bytes:
    return f"^({'|'.join(map(re.escape, names))})$".encode()


def _address(block: mmap.mmap) -> int:
    return C.addressof(C.c_char.from_buffer(block))
