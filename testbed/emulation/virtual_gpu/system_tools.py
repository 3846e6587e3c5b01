"""The system's view of all processes on a virtual card: as a module NVIDIA's `pynvml`, and as a program macOS's `ioreg`."""

import os
import plistlib
import sys
from pathlib import Path
from types import SimpleNamespace

from testbed.emulation.virtual_gpu.card import MIB, Card

UNUSED_BYTES = 50 * MIB
"""The bytes that an overfilled card still has free."""


class NVMLError(Exception):
    """NVML does not know the card."""


def nvmlInit() -> None:
    """Do nothing, since there is no library to load."""


def nvmlDeviceGetHandleByPciBusId(bus_id: bytes) -> Card:
    for card in _cards():
        if card.bus_id == bus_id and card.backend != "ROCm":
            return card
    raise NVMLError


def nvmlDeviceGetMemoryInfo(card: Card) -> SimpleNamespace:
    return SimpleNamespace(free=max(UNUSED_BYTES, card.free_bytes), total=card.total_bytes)


def _cards() -> list[Card]:
    return [Card(Path(path)) for path in os.environ["VIRTUAL_GPU_CARDS"].split(":")]


if __name__ == "__main__":
    statistics = [{"PerformanceStatistics": {"In use system memory": card.total_bytes - card.free_bytes}} for card in _cards()]
    plistlib.dump(statistics, sys.stdout.buffer)
