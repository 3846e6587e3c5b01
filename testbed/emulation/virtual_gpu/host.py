"""Gives a process the RAM and the identity of its virtual machine. DSD's programs import this file as `sitecustomize`.

These are the only readings of the operating system that are replaced. The RAM is a figure, which nothing enforces.
A machine may also state the speeds of its devices, since a gaming PC's CPU is several times as fast as a test's share of one.
"""

import os
import sys
from pathlib import Path
from types import ModuleType

from dsd_core.model import host_memory
from dsd_core.network import cpu_tag
from testbed.emulation.virtual_gpu.card import Card

BANDWIDTHS = "VIRTUAL_BANDWIDTHS"
"""The variable with the bytes per second of the CPU and of the GPUs."""


def replacements(folder: Path) -> list[tuple[ModuleType, str, object]]:
    """Return the attributes to set for the memory of the machine in `folder`."""

    def total_bytes() -> int:
        return int((folder / "ram").read_text())

    def available_bytes() -> int:
        return max(0, total_bytes() - sum(Card(path).host_bytes for path in folder.glob("*.card")))

    return [
        (host_memory, "total_bytes", total_bytes),
        (host_memory, "_available_in_machine", available_bytes),
        (host_memory, "bytes_left", lambda *cgroups: None),
    ]


def state_speeds(cpu: float, gpu: float) -> None:
    from dsd_core.backends.llama_cpp.planning import device_speeds  # It would slow the start of every worker.

    device_speeds._speed_of = lambda runtime, machine, device, timer, rows=1: cpu if device.name == "cpu" else gpu


if __name__ == "sitecustomize":
    _folder = Path(os.environ["VIRTUAL_MACHINE"])
    cpu_tag.BOOT_ID = _folder / "boot_id"
    for _replacement in replacements(_folder):
        setattr(*_replacement)
    if BANDWIDTHS in os.environ and "dsd_node" in sys.orig_argv:
        state_speeds(*map(float, os.environ[BANDWIDTHS].split()))
