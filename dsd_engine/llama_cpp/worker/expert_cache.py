"""The worker's side of llama.cpp's expert cache: two context parameters, a retry without them, and the cache's counts.

The cache belongs to a context. So each new context begins with an empty one, and llama.cpp logs the counts only as it frees it.
"""

import ctypes as C
import math
import re
import time
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from typing import Any

from dsd_core.sizes import MIB
from dsd_engine.llama_cpp.ipc.replies import Resized
from dsd_engine.llama_cpp.native.layouts import F32, InitParams
from dsd_engine.llama_cpp.worker.error_log import collect_errors, reason_of, watch_log

COUNTS = re.compile(rb"llama_moe_cache: .* hits = (\d+), misses = (\d+) .* uploaded = ([\d.]+) MiB")
"""One such line counts the passes of up to 8 rows, and another those of up to 32. Larger ones only read the cache."""
TIMED_BYTES, TIMED_UPLOADS = 32 * MIB, 3
"""An upload of this size takes a millisecond on the fastest link, which is long beside the call."""

P, SIZE = C.c_void_p, C.c_size_t

_SIGNATURES: dict[str, tuple[Any, ...]] = {
    "ggml_init": (P, InitParams),
    "ggml_free": (None, P),
    "ggml_tensor_overhead": (SIZE,),
    "ggml_new_tensor_1d": (P, P, C.c_int, C.c_int64),
    "ggml_backend_dev_buffer_type": (P, P),
    "ggml_backend_dev_host_buffer_type": (P, P),
    "ggml_backend_buft_alloc_buffer": (P, P, SIZE),
    "ggml_backend_alloc_ctx_tensors_from_buft": (P, P, P),
    "ggml_backend_buffer_get_base": (P, P),
    "ggml_backend_buffer_free": (None, P),
}


class ExpertCache:
    """The cache of a span's contexts. `fields` are those of `Offload.request`; without a cache in them, nothing changes."""

    def __init__(self, calls: Any, gpus: Sequence[int], fields: Mapping[str, Any]) -> None:
        self._nbytes: int = fields.get("expert_cache_bytes", 0)
        self._cpu_share: float = fields.get("expert_cache_cpu_share", 0.0)
        self.is_wanted = True
        """Whether the next context should have it."""
        self._is_tried = False
        self._problem = ""
        self._counts = Counter[str]()
        self._upload_speed = _time_upload(calls, gpus[0]) if self._nbytes else 0.0

    def open(self, open_context: Callable[[], bool]) -> bool:
        """Call `open_context`, which uses `apply` and returns whether it has succeeded: with the cache, and then without."""
        if not (self._nbytes and self.is_wanted):
            self._is_tried = False
            return open_context()
        self._is_tried, self._problem = True, ""
        with collect_errors() as errors:
            if open_context():
                return True
        self._is_tried, self._problem = False, f"llama.cpp cannot create a context with it ({reason_of(errors)})"
        return open_context()

    def apply(self, params: Any) -> None:
        """Set the cache in a llama_context_params."""
        if self._is_tried:
            params.moe_cache_size, params.moe_cache_cpu_share = self._nbytes, self._cpu_share

    @contextmanager
    def counting(self) -> Iterator[None]:
        """Add up the counts of the context that is freed in this block."""

        def on_line(line: bytes) -> None:
            if found := COUNTS.search(line):
                self._counts.update(hits=int(found[1]), misses=int(found[2]), uploaded_bytes=round(float(found[3]) * MIB))

        with watch_log(on_line):
            yield

    def report(self, resized: Resized) -> Resized:
        """Complete the reply to a `Resize`. Each count is reported once."""
        if not self._nbytes:
            return resized
        counts, self._counts = self._counts, Counter()
        return resized._replace(expert_problem=self._problem, expert_counts=counts, upload_bytes_per_second=self._upload_speed)


def _time_upload(calls: Any, gpu: int) -> float:
    """Return the bytes per second from pinned memory, where the experts lie, to a GPU; 0 if there is no memory to time it."""
    calls.declare(_SIGNATURES)
    with ExitStack() as cleanup, collect_errors():
        context = calls.ggml_init(InitParams(calls.ggml_tensor_overhead(), None, True))
        cleanup.callback(calls.ggml_free, context)
        tensor = calls.ggml_new_tensor_1d(context, F32, TIMED_BYTES // 4)
        on_gpu = calls.ggml_backend_alloc_ctx_tensors_from_buft(context, calls.ggml_backend_dev_buffer_type(gpu))
        cleanup.callback(calls.ggml_backend_buffer_free, on_gpu)  # It accepts NULL.
        pinned_type = calls.ggml_backend_dev_host_buffer_type(gpu)
        pinned = pinned_type and calls.ggml_backend_buft_alloc_buffer(pinned_type, TIMED_BYTES)
        cleanup.callback(calls.ggml_backend_buffer_free, pinned)
        if not (on_gpu and pinned):
            return 0.0
        source, fastest = calls.ggml_backend_buffer_get_base(pinned), math.inf
        for _ in range(TIMED_UPLOADS):
            started = time.perf_counter()
            calls.ggml_backend_tensor_set(tensor, source, 0, TIMED_BYTES)  # It waits for the copy.
            fastest = min(fastest, time.perf_counter() - started)
    return TIMED_BYTES / fastest
