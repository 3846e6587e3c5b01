"""Emulated devices: what a pass costs on each, and the preloaded library that makes llama.cpp take that long."""

import os
import shutil
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from tempfile import TemporaryDirectory
from unittest.mock import patch

from dsd_core.errors import UsageError

SOURCE = Path(__file__).with_suffix(".c")


@dataclass(frozen=True, slots=True)
class PassTime:
    """The milliseconds of a pass through a whole model."""

    one_row: float
    further_row: float
    upload: float = 0.0
    """What a pass of 32 rows or more takes in addition, to upload experts from host memory."""

    def per_layer(self, layers: int, slowdown: float, rebuild_share: float) -> str:
        """Format the microseconds of one layer, as device_time.c reads them."""
        costs = (self.one_row, self.further_row, self.upload, rebuild_share * self.one_row)
        return " ".join(str(1000 * slowdown * cost / layers) for cost in costs)


@dataclass(frozen=True, slots=True)
class Profile:
    """The pass times of a target and its drafter on one kind of hardware."""

    target: PassTime
    drafter: PassTime


PROFILES = {
    "dense": Profile(PassTime(54, 2.4), PassTime(4.2, 0.1)),
    "moe": Profile(PassTime(15, 1.8), PassTime(3.0, 0.1)),
    "host": Profile(PassTime(31, 0.35, upload=1000), PassTime(3.0, 0.1)),
}
"""BENCHMARKS.md says which models and cards these stand for."""


@dataclass(frozen=True, slots=True)
class Piece:
    """A run of layers that llama.cpp computed in one call: a whole pass, unless the stage pauses to read hidden states."""

    started: float
    """A reading of `time.monotonic`."""
    is_stage: bool
    """False for a drafter or a draft head."""
    begins_pass: bool
    reuses_graph: bool
    rows: int
    device_seconds: float
    cpu_seconds: float
    """How long the real computation took. What exceeds `device_seconds` is an error of the emulation."""


class PassLog:
    """The passes of all processes on emulated devices."""

    def __init__(self, path: Path) -> None:
        self._path = path

    def take(self, since: float = 0.0) -> list[Piece]:
        """Empty the log, and return the pieces that started at the monotonic time `since` or later."""
        lines = self._path.read_text().splitlines()
        self._path.write_text("")
        pieces = []
        for line in lines:
            started, is_stage, begins, reuses, rows, device, cpu = map(float, line.split())
            pieces.append(Piece(started, bool(is_stage), bool(begins), bool(reuses), int(rows), device, cpu))
        return [piece for piece in pieces if piece.started >= since]


@contextmanager
def emulated_devices(
    profile: Profile, target_layers: int, drafter_layers: int = 1, *, slowdown: float = 1.0, rebuild_share: float = 0.0
) -> Iterator[PassLog]:
    """Give every process that starts in this block a device of its own, and one thread. Raises UsageError.

    `slowdown` multiplies all times. A pass that cannot reuse its graph takes `rebuild_share` of a one-row pass longer.
    """
    compiler = shutil.which("cc")
    if sys.platform != "linux" or compiler is None:
        raise UsageError("emulated devices need Linux and a C compiler; install gcc or clang")
    with TemporaryDirectory(prefix="dsd-devices-") as folder:
        library, log = Path(folder, "device_time.so"), Path(folder, "passes")
        subprocess.run([compiler, "-O2", "-shared", "-fPIC", SOURCE, "-o", library, "-ldl"], check=True)
        log.touch()
        variables = {
            "LD_PRELOAD": str(library),
            "PASS_LOG": str(log),
            "STAGE_US": profile.target.per_layer(target_layers, slowdown, rebuild_share),
            "DRAFTER_US": profile.drafter.per_layer(drafter_layers, slowdown, rebuild_share),
            "OMP_NUM_THREADS": "1",
        }
        with patch.dict(os.environ, variables):
            yield PassLog(log)
