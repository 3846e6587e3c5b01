"""Batch invariance on a CPU: a row's output depends on its prefix alone, bit for bit.

llama.cpp rounds differently in three cases, and quantised activations amplify one flipped bit until greedy choices change:

1. Matrix kernels are chosen by row count: repacked weights take groups of 4 rows, K-quants are tiled from 8 rows on, and BLAS
   starts at 32. So weights are not repacked, the backend uses its reference kernels, and BLAS is unloaded.
2. Flash attention is tiled from 64 rows on, and splits the KV cache between threads for a single row. The reference kernel does
   neither.
3. Attention sums over KV cells in storage order, and a new token takes the first free cell, which may lie before its ancestors.
   `AppendOnlyCache` prevents that.

It is tested on x86-64 with AVX2, for Q4_K_M, Q5_K_M, Q6_K, IQ4_XS, Q4_1, Q8_0 and F32. The startup check fails for Q4_K_M and
Q8_0 with Arm's i8mm, as on a DGX Spark or a Graviton 3.
"""

import ctypes as C
from collections.abc import Callable, Iterable
from typing import Any

from dsd_core.errors import UsageError
from dsd_engine.llama_cpp.worker.kv_cache import KvCache, State

COMPACTION_INTERVAL = 1024
"""Cells written between compactions. A compaction copies the KV cache a few times; every row reads its context anyway."""

_SIGNATURES: dict[str, tuple[Any, ...]] = {
    "ggml_backend_name": (C.c_char_p, C.c_void_p),
    "ggml_backend_reg_by_name": (C.c_void_p, C.c_char_p),
    "ggml_backend_reg_get_proc_address": (C.c_void_p, C.c_void_p, C.c_char_p),
}


def use_reference_kernels(calls: Any, backends: Iterable[int]) -> None:
    """Switch a context's CPU backend to the kernels that compute each row alone. Raises UsageError if this build cannot."""
    try:
        calls.declare(_SIGNATURES)
        registry = calls.ggml_backend_reg_by_name(b"CPU")
        switch = calls.ggml_backend_reg_get_proc_address(registry, b"ggml_backend_cpu_set_use_ref")
    except AttributeError:
        switch = None
    if switch is None:
        raise UsageError("this build of llama.cpp does not export its reference kernels", "leave --deterministic out")
    (cpu,) = (backend for backend in backends if calls.ggml_backend_name(backend) == b"CPU")
    C.CFUNCTYPE(None, C.c_void_p, C.c_bool)(switch)(cpu, True)


class AppendOnlyCache(KvCache):
    """A KV cache in which every cell lies after those of its ancestors.

    Removed cells stay pinned by the sequence `garbage`, so llama.cpp finds free cells only at the end. Saving and restoring the
    cache compacts it, and preserves the order.
    """

    def __init__(self, calls: Any, context: int, garbage: int) -> None:
        super().__init__(calls, context)
        self._garbage = garbage
        self._has_garbage = False
        self._written = 0

    def remove(self, sequence: int, start: int) -> None:
        self.copy(sequence, self._garbage, start, -1)
        super().remove(sequence, start)
        self._has_garbage = True

    def write(self, cells: int, attempt: Callable[[], bool]) -> bool:
        self._written += cells
        if not (self._has_garbage and self._written >= COMPACTION_INTERVAL) and attempt():
            return True
        self.restore(self.save())
        return attempt()

    def save(self) -> State:
        super().remove(self._garbage, 0)
        self._has_garbage, self._written = False, 0
        return super().save()
