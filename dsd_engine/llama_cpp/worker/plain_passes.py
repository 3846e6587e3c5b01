"""Times llama.cpp alone on a loaded model, in a small context of its own with default settings, and counts reused graphs."""

import ctypes as C
import time
from collections.abc import Callable
from statistics import median
from typing import Any

from numpy.typing import NDArray

from dsd_core.errors import OutOfCapacity
from dsd_engine.llama_cpp.ipc.pass_plan import pack_plan
from dsd_engine.llama_cpp.worker.batch import PassPlan
from dsd_engine.llama_cpp.worker.error_log import collect_errors
from dsd_engine.llama_cpp.worker.fused_ops import create_context

ROW_COUNTS = (1, 4, 8, 16, 32)
REPEATS = 5
CELLS = 512
"""The KV cache of the context, in tokens. It holds all passes of the largest size."""
BUDGET_SECONDS = 5.0
"""No further size is timed if its passes could end later than this."""

Inputs = Callable[[int], NDArray[Any] | None]
"""Returns the input of `PassPlan.batch` for so many rows."""


class _PerfData(C.Structure):
    """The llama_perf_context_data struct. It is returned by value, so padding absorbs any fields that a release appends."""

    _fields_ = (
        ("times", C.c_double * 4),
        *((name, C.c_int32) for name in ("n_p_eval", "n_eval", "n_reused")),
        ("padding", C.c_char * 256),
    )


def reused_graphs(calls: Any, context: int | None) -> int:
    """Return how often a context has reused a graph, or 0 without a context."""
    if context is None:
        return 0
    calls.declare({"llama_perf_context": (_PerfData, C.c_void_p)})
    return int(calls.llama_perf_context(context).n_reused)


def time_plain_passes(calls: Any, model: int | None, threads: int, inputs: Inputs) -> tuple[list[tuple[int, float]], float]:
    """Return the median seconds per pass by rows, and those of one row with a new graph. Raises OutOfCapacity."""
    params = calls.llama_context_default_params()
    params.n_ctx, params.n_batch, params.n_ubatch = CELLS, ROW_COUNTS[-1], ROW_COUNTS[-1]
    params.n_threads = params.n_threads_batch = threads
    with collect_errors():
        context = create_context(calls, model, params)
    if context is None:
        raise OutOfCapacity("there is no memory for a second context", "close other programs")
    try:
        return _Sequence(calls, context, inputs).time_sizes()
    finally:
        calls.llama_free(context)


class _Sequence:
    """The only sequence of a context."""

    def __init__(self, calls: Any, context: int, inputs: Inputs) -> None:
        self._calls = calls
        self._context = context
        self._inputs = inputs
        self._length = 0

    def time_sizes(self) -> tuple[list[tuple[int, float]], float]:
        deadline = time.perf_counter() + BUDGET_SECONDS
        points, rebuilt = [(1, self._time_size(1))], []
        for _ in range(REPEATS):
            self._append(2)  # Another number of rows needs another graph.
            rebuilt.append(self._append(1))
            if time.perf_counter() > deadline:
                break
        for rows in ROW_COUNTS[1:]:
            row_seconds = points[-1][1] / points[-1][0]
            if time.perf_counter() + (REPEATS + 1) * rows * row_seconds > deadline:
                break
            points.append((rows, self._time_size(rows)))
        return points, median(rebuilt)

    def _time_size(self, rows: int) -> float:
        self._calls.llama_memory_seq_rm(self._calls.llama_get_memory(self._context), 0, -1, -1)
        self._length = 0
        self._append(rows)  # It builds the graph.
        return median(self._append(rows) for _ in range(REPEATS))

    def _append(self, rows: int) -> float:
        """Return the seconds of a pass over the next `rows` positions, with logits for each."""
        plan = PassPlan(pack_plan([], range(self._length, self._length + rows), [[0]] * rows, [True] * rows))
        batch = plan.batch(self._inputs(rows))
        started = time.perf_counter()
        if code := self._calls.llama_decode(self._context, batch):
            raise OutOfCapacity(f"llama.cpp cannot compute {rows} rows in a second context ({code})", "close other programs")
        self._calls.llama_get_logits(self._context)  # It waits for the device.
        self._length += rows
        return time.perf_counter() - started
