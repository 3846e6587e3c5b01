"""The rig: the compiled virtual GPU, hollow models and machines, in temporary directories."""

import os
import shutil
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from tempfile import TemporaryDirectory, mkdtemp

from testbed.emulation.virtual_gpu.hollow_model import MODELS
from testbed.emulation.virtual_gpu.machine import Machine, MachineSpec, build_backend

TMPFS = "/dev/shm"


class Rig:
    def __init__(self, folder: Path, models: Path, llama_cpp: Path | None = None) -> None:
        self._folder = folder
        self._models = models
        self._backend = build_backend(folder, llama_cpp)
        self._machines: list[Machine] = []

    def model(self, name: str, layers: int | None = None) -> Path:
        """Return the file of one of MODELS. With fewer `layers` it loads sooner, and each keeps its true size."""
        path = self._models / (f"{name}-{layers}-layers.gguf" if layers else f"{name}.gguf")
        return path if path.exists() else replace(MODELS[name], layers=layers or MODELS[name].layers).write(path)

    def machine(self, spec: MachineSpec) -> Machine:
        self._machines.append(Machine(Path(mkdtemp(prefix="machine-", dir=self._folder)), spec, self._backend))
        return self._machines[-1]

    def remove_machines(self) -> None:
        """Delete all machines' files, since their disk caches take gigabytes."""
        while self._machines:
            shutil.rmtree(self._machines.pop().folder)


def hollow_directory() -> TemporaryDirectory[str]:
    """Return a place for hollow files. On a tmpfs, reading a hole fills no page cache."""
    return TemporaryDirectory(prefix="dsd-hollow-", dir=TMPFS if os.access(TMPFS, os.W_OK) else None)


@contextmanager
def open_rig(llama_cpp: Path | None = None) -> Iterator[Rig]:
    """Yield a rig whose cards run a library of llama.cpp, by default the wheel."""
    with TemporaryDirectory(prefix="dsd-rig-") as folder, hollow_directory() as models:
        yield Rig(Path(folder), Path(models), llama_cpp)
