"""Gives a process the RAM and the identity of its virtual machine. DSD's programs import this file as `sitecustomize`.

A machine with a spilling card is WSL. Beside `system_tools.py`, these are the only readings of the operating system that are
replaced. The RAM is a figure, which nothing enforces.
A machine may also state its speeds, since a busy host makes their measurement err severalfold.
"""

import os
import platform
import runpy
import sys
from pathlib import Path
from types import ModuleType
from typing import Any

from dsd_core.network import cpu_tag
from dsd_engine.model import host_memory
from testbed.emulation.virtual_gpu.card import Card

BANDWIDTHS = "VIRTUAL_BANDWIDTHS"
"""The variable with the bytes per second of the CPU and of the GPUs."""
LAN_ROUND_TRIP_SECONDS = 0.001
"""The longest round trip that a node with such speeds measures."""
DOWNLOADS = "VIRTUAL_DOWNLOADS"
"""The variable with the file in which a node notes its downloads, if it skips them (`hollow_downloads.py`)."""
WORKER_PATCH = "worker_patch.py"
"""The file in a machine's folder that its llama.cpp workers run first, if it exists."""


def replacements(folder: Path) -> list[tuple[ModuleType, str, object]]:
    """Return the attributes to set for the memory of the machine in `folder`."""

    def total_bytes() -> int:
        return int((folder / "ram").read_text())

    def available_bytes() -> int:
        return max(0, total_bytes() - sum(Card(path).host_bytes for path in folder.glob("*.card")))

    is_wsl = any(Card(path).spills for path in folder.glob("*.card"))
    return [
        *([(platform, "release", lambda: "6.6.87.2-microsoft-standard-WSL2")] if is_wsl else []),
        (host_memory, "total_bytes", total_bytes),
        (host_memory, "_available_in_machine", available_bytes),
        (host_memory, "bytes_left", lambda *cgroups: None),
    ]


def _adapt_node() -> None:
    # These would slow the start of every worker.
    from dsd_core.activations import choice
    from dsd_core.planning.partition.own_speed import OwnSpeed
    from dsd_core.planning.routes.round_trips import RoundTrips
    from dsd_engine.model.interface import Runtime
    from dsd_node.placement import blank_timing
    from dsd_node.stage import calibration
    from testbed.emulation.virtual_gpu.hollow_downloads import skip_zeros

    def stated_seconds(runtime: Runtime, layers: range, rows: int) -> float:
        cpu, gpu = map(float, os.environ[BANDWIDTHS].split())
        parts = runtime.parts()
        read = sum(layer.weights + layer.experts * parts.active_share for layer in parts.layers[layers.start : layers.stop])
        return read / (cpu if runtime.device == "cpu" else gpu)

    def add_round_trip(trips: RoundTrips[Any], peer: Any, seconds: float) -> None:
        add(trips, peer, min(seconds, LAN_ROUND_TRIP_SECONDS))

    add = RoundTrips.add
    if BANDWIDTHS in os.environ:
        # On a busy host, nodes would take the loopback for a link between homes.
        RoundTrips.add, choice.MIN_LAN_BANDWIDTH = add_round_trip, 0  # type: ignore[method-assign, assignment]
        blank_timing._fastest_pass = stated_seconds
        OwnSpeed._fit = lambda self, span, seconds: None  # type: ignore[method-assign]  # Real passes time this host.
        calibration.IDLE_SECONDS = (86_400.0, 86_400.0)  # A second calibration would add its rows to the counts of a test.
    if DOWNLOADS in os.environ:
        skip_zeros(Path(os.environ[DOWNLOADS]))


if __name__ == "sitecustomize":
    _folder = Path(os.environ["VIRTUAL_MACHINE"])
    cpu_tag.BOOT_ID = _folder / "boot_id"
    for _replacement in replacements(_folder):
        setattr(*_replacement)
    if "dsd_node" in sys.orig_argv:
        _adapt_node()
    if "dsd_engine.llama_cpp.worker" in sys.orig_argv and (_folder / WORKER_PATCH).exists():
        runpy.run_path(str(_folder / WORKER_PATCH))
