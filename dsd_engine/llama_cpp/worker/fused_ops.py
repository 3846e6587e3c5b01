"""Creates llama.cpp contexts that keep flash attention and the other fused operations when some layers are on the CPU.

A new context probes each fused operation with a graph of one or more rows per sequence, and turns it off in all layers if one
of them computes it on another device than its own. But from 32 rows on, a GPU takes over the CPU's layers, which the probe
mistakes for missing support. Without flash attention, the compute buffer is ten times as large.

So GPUs take nothing over during the probes. An operation that a device really lacks is still turned off.

The probe for kv_rows also succeeds in a graph that never uses them. llama.cpp 1.0 then misses them in every pass's graph, and
builds a new one. So they are turned off for such architectures.
"""

import os
import re
from contextlib import ExitStack
from typing import Any

from dsd_engine.llama_cpp.native.library import metadata_of
from dsd_engine.llama_cpp.native.private_abi import OFFLOAD_OP
from dsd_engine.llama_cpp.worker.error_log import watch_log
from dsd_engine.llama_cpp.worker.graph_runner import P, known_devices, replaced
from dsd_engine.weights.gguf.families import WITHOUT_KV_ROWS

_PROBES_BEGIN = re.compile(rb"worst-case: n_tokens = +(\d+)")
_GRAPH_BEGINS = re.compile(rb"reserving a graph for ubatch with n_tokens = +(\d+)")
"""Only llama.cpp's log tells the probes from the graph of the largest pass, which follows them and sizes the buffers."""
PROBE_ROWS = (1, 16)
"""The rows per sequence of llama.cpp's probes."""
KV_ROWS_ENABLED = b"Flash Attention over K/V rows enabled"
"""llama.cpp 1.0 logs this if passes read only the KV cells of their own sequences: on NVIDIA GPUs, Metal and CPUs."""
NO_KV_ROWS = "LLAMA_KV_ROWS_DISABLE"
"""llama.cpp reads this variable for each new context."""


def create_context(calls: Any, model: int | None, params: Any) -> int | None:
    """Return a new context, or None if llama.cpp cannot create it."""
    devices = known_devices(calls) if params.op_offload else []
    if devices and params.n_ubatch / params.n_seq_max in PROBE_ROWS:  # A probe would be taken for the largest pass.
        params.n_batch = params.n_ubatch = params.n_ubatch + 1
    probing, largest_rows = ExitStack(), b""

    def on_line(line: bytes) -> None:
        nonlocal largest_rows
        if found := _PROBES_BEGIN.search(line):
            largest_rows = found[1]
            for device in devices:
                probing.enter_context(replaced(device, OFFLOAD_OP, P()))
        elif (found := _GRAPH_BEGINS.search(line)) and found[1] == largest_rows:
            probing.close()

    with probing, watch_log(on_line), ExitStack() as undo:
        if metadata_of(calls, model, "general.architecture") in WITHOUT_KV_ROWS and NO_KV_ROWS not in os.environ:
            os.environ[NO_KV_ROWS] = "1"
            undo.callback(os.environ.pop, NO_KV_ROWS)
        context: int | None = calls.llama_init_from_model(model, params)
    return context
