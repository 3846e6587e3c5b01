"""The kernels of llama.cpp's CPU backend, which differ by build and processor.

The bundled build has only AVX2 kernels on x86-64, and no dot-product kernels on Arm Linux. llama.cpp's CPU archive has kernels
for each generation of processor, and may need Ubuntu 22.04 or newer.
"""

import ctypes as C
import re
from itertools import count, takewhile
from pathlib import Path
from typing import Any

from dsd_engine.llama_cpp.native.backend_libraries import cpu_variant

VECTOR_EXTENSION = re.compile(r"\b(AVX\w*|NEON|DOTPROD|MATMUL_INT8|SVE|SME) = 1\b")
"""An entry of llama_print_system_info that decides which kernels multiply quantised matrices."""
_ListBufferTypes = C.CFUNCTYPE(C.POINTER(C.c_void_p), C.c_void_p)
_SIGNATURES: dict[str, tuple[Any, ...]] = {
    "ggml_backend_reg_get_proc_address": (C.c_void_p, C.c_void_p, C.c_char_p),
    "ggml_backend_buft_name": (C.c_char_p, C.c_void_p),
}


def describe_kernels(calls: Any, folder: Path) -> str:
    """Name the CPU kernels of the build in `folder`, as in "armv8.2_2 kernels with NEON, DOTPROD"."""
    extensions = ", ".join(VECTOR_EXTENSION.findall(calls.llama_print_system_info().decode(errors="replace")))
    return f"{cpu_variant(folder) or 'CPU'} kernels with {extensions or 'neither AVX nor NEON'}"


def disable_amx(calls: Any) -> None:
    """Keep all models of this process from the kernels for Intel's AMX. Their weights are repacked as on other processors.

    GCC 12 miscompiles the tile configuration, and the first pass then crashes (llama.cpp #20824 and #26954). A weight goes into
    the first buffer type that supports it, from a static NULL-terminated array, so AMX's type is removed from that array.
    """
    if b"AMX_INT8 = 1" not in calls.llama_print_system_info():
        return
    calls.declare(_SIGNATURES)
    backend = calls.ggml_backend_reg_by_name(b"CPU")
    array = _ListBufferTypes(calls.ggml_backend_reg_get_proc_address(backend, b"ggml_backend_dev_get_extra_bufts"))(None)
    buffer_types = takewhile(bool, (array[index] for index in count()))
    kept = [buffer_type for buffer_type in buffer_types if calls.ggml_backend_buft_name(buffer_type) != b"AMX"]
    for index, buffer_type in enumerate([*kept, None]):
        array[index] = buffer_type
