"""Makes DSD see its machine's emulated GPU, which is a CPU to llama.cpp. Processes import this file as `sitecustomize`.

It may run beside another checkout, so it imports nothing else of the benchmarks.
"""

import hashlib
import json
import os
import runpy
import sys
from contextlib import ExitStack
from dataclasses import replace
from typing import Any, NamedTuple

from dsd_core.cli import command
from dsd_core.network import cpu_tag

CACHE_VARIABLE = "PLANNED_CACHE"
"""This variable holds a node's stage to a `PlannedCache`, given as a JSON list."""
NO_LATE_INPUTS_VARIABLE = "NO_LATE_INPUTS"
"""This variable keeps a client from sending a frame ahead of its inputs."""


class PlannedCache(NamedTuple):
    """The KV cache that a stage of a real hybrid gets on a card."""

    cells: int
    sequences: int
    snapshots: int
    pass_rows: int
    kv_cache_type: str
    states: int
    """The recurrent states that it has memory for."""
    state_cells: int
    """The cells that take as much memory as one recurrent state."""

    def holds(self, cells: int, states: int) -> bool:
        """Return whether so many cells and recurrent states fit into its memory."""
        return cells + states * self.state_cells <= self.cells + self.states * self.state_cells

    def __str__(self) -> str:
        states = f"{self.sequences} sequences with {self.snapshots} snapshots"
        return f"{self.cells:,} cells of {self.kv_cache_type}, {states}, and passes of {self.pass_rows} rows"


def held_to(cache: PlannedCache) -> ExitStack:
    """Give this process's hybrid spans the layout and the memory of `cache`, until the result is closed.

    A span's own rules then decide what further conversations get, as on a card.
    """
    from unittest.mock import patch  # Every worker imports this file.

    from dsd_engine.llama_cpp.kv_manager.resizer import Resizer
    from dsd_engine.llama_cpp.runtime import GgufRuntime
    from dsd_engine.llama_cpp.sizing.recurrent import RecurrentSizing

    laid_out, preallocate = GgufRuntime._laid_out, Resizer.preallocate

    def laid_out_as_planned(runtime: GgufRuntime, layout: Any) -> GgufRuntime:
        with_states = replace(layout, sessions=cache.sequences - 1, snapshots=cache.snapshots)
        with_type = replace(runtime, options=runtime.options.with_kv_setting(cache.kv_cache_type))
        return laid_out(with_type, replace(with_states, tokens=cache.cells, pass_rows=cache.pass_rows))

    def preallocate_all_cells(resizer: Resizer, nbytes: int) -> None:
        preallocate(resizer, nbytes)
        if isinstance(resizer.sizing, RecurrentSizing):
            resizer._planned_cells = cache.cells if nbytes else 0

    def fits(sizing: RecurrentSizing, size: Any, copied_bytes: int) -> bool:
        return cache.holds(size.cells, size.sequences * (1 + size.snapshots))

    patches = ExitStack()
    patches.enter_context(patch.object(GgufRuntime, "_laid_out", laid_out_as_planned))
    patches.enter_context(patch.object(Resizer, "preallocate", preallocate_all_cells))
    patches.enter_context(patch.object(RecurrentSizing, "fits", fits))
    return patches


def _gpu_tags(salt: bytes, devices: str) -> list[bytes]:
    return [hashlib.sha256(salt + os.environ["DEVICE"].encode()).digest()[: cpu_tag.TAG_BYTES]] if devices else []


def _install() -> None:
    cpu_tag.gpu_tags = _gpu_tags
    if "dsd_node" in sys.orig_argv:  # A CPU's stage would round its prefill passes down to whole kernels.
        os.environ.update(command._OWN_VARIABLES)  # The next line imports gRPC, before the command has configured it.
        from dsd_node.stage import scheduler

        scheduler.Scheduler.uses_cpu = property(lambda _: False, lambda _, __: None)  # type: ignore[assignment]
        if cache := os.environ.get(CACHE_VARIABLE):
            held_to(PlannedCache(*json.loads(cache)))
    if "dsd_client" in sys.orig_argv and NO_LATE_INPUTS_VARIABLE in os.environ:
        os.environ.update(command._OWN_VARIABLES)
        from unittest.mock import patch

        patch("dsd_client.swarm.session.lane_link.LaneLink._may_send_ahead", lambda *_: False).start()
    if probes := os.environ.get("DSD_PROBES"):  # set by benchmarks/timeline/
        runpy.run_path(probes, run_name="probes")["install"]()


if __name__ == "sitecustomize":
    try:
        _install()
    except Exception as error:  # Python would go on, and the benchmark would time something else than it says.
        sys.exit(f"as_gpu.py does not fit this checkout: {error!r}")
