"""The equipment of a step: the card, the models for it, and machines on which to run programs."""

import hashlib
import os
import shutil
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from tempfile import mkdtemp

from benchmarks.gpu.card import Card, Cpu, CudaCard
from benchmarks.gpu.report import Check
from benchmarks.gpu.sizes import Sizes, sizes_for, tiny_sizes
from benchmarks.two_machines.servers import Machine, machines
from dsd_core.errors import DsdError, StorageFull
from dsd_core.sizes import format_bytes
from dsd_engine.llama_cpp.ipc.process import gpus_of, preferred_library
from dsd_engine.llama_cpp.native import library
from testbed.emulation.bigram_models.checkpoint import Checkpoint
from testbed.emulation.bigram_models.gguf import write_gguf
from testbed.emulation.internet import Internet, unavailable

SETTINGS = {"DSD_MEMORY_OF_ANSWERS": "off", "DSD_PREFIX_CACHE_DISK": "0"}
"""A lasting draft cache would learn these models by heart, and no prompt is worth the disk."""


class Lacking(DsdError):
    """The machine lacks what a check needs, so that it is skipped."""


def open_card(*, is_tiny: bool) -> tuple[Card, Sizes]:
    """Raises UsageError if there is no card that is large enough."""
    if is_tiny:
        return Cpu(), tiny_sizes()
    card = CudaCard()
    return card, sizes_for(card.total_bytes)


@dataclass(frozen=True, slots=True)
class Rig:
    card: Card
    sizes: Sizes
    models: Path
    """The folder of the models, which later steps and runs reuse."""
    logs: Path
    rpc_programs: Path | None
    report: Callable[[Check], None]
    """Adds a check to the report at once, so that it outlasts a later failure of the step."""

    def checkpoint(self, checkpoint: Checkpoint) -> Path:
        return self._stored(checkpoint, "", checkpoint.nbytes, lambda path: checkpoint.write(path, self.card.device))

    def gguf(self) -> Path:
        """Return the hybrid's file. Raises Lacking, before it writes, if no llama.cpp could run it on the card."""
        self.use_llama_cpp()
        model, deviation = self.sizes.hybrid, self.sizes.hybrid_deviation
        write = partial(write_gguf, model, embedding_deviation=deviation)
        return self._stored((model, deviation), ".gguf", self.sizes.hybrid_bytes, write)

    def use_llama_cpp(self) -> Path:
        """Return the library that a node would choose, and have all programs use it. Raises Lacking."""
        path = preferred_library(library.candidates())
        if self.card.device not in {"cpu", *(gpu.name for gpu in gpus_of(path))}:
            remedies = "run `.venv/bin/dsd setup --yes`", f"name a CUDA build in {library.VARIABLE}, as docs/GPUS.md says"
            raise Lacking("the llama.cpp in use has no CUDA device", *remedies)
        os.environ[library.VARIABLE] = str(path)  # The machines have their own data directories, without `setup`'s build.
        return path

    def machine(self) -> Machine:
        """Return a new machine on loopback, which needs no root."""
        cores = sorted(os.sched_getaffinity(0))
        return Machine("", "127.0.0.1", cores, Path(mkdtemp(prefix="machine-", dir=self.logs)), SETTINGS)

    @contextmanager
    def two_machines(self, *, is_lan: bool) -> Iterator[tuple[Internet, list[Machine]]]:
        """Yield two new machines, whose links are perfect until they are set. Raises Lacking."""
        if problem := unavailable():
            raise Lacking(problem, "run this as root, with Debian's gcc, iproute2, nftables and procps")
        with Internet(is_lan=is_lan) as internet, machines(Path(mkdtemp(prefix="pair-", dir=self.logs)), internet) as pair:
            yield internet, [replace(machine, variables=SETTINGS) for machine in pair]

    def _stored(self, recipe: object, suffix: str, nbytes: int, write: Callable[[Path], None]) -> Path:
        """Return the model of a recipe, and write it unless it exists. Raises StorageFull."""
        path = self.models / f"random-{hashlib.sha256(repr(recipe).encode()).hexdigest()[:8]}{suffix}"
        if path.exists():
            return path
        unfinished = self.models / "unfinished"
        shutil.rmtree(unfinished, ignore_errors=True)
        unfinished.mkdir(parents=True)
        if shutil.disk_usage(unfinished).free < nbytes:
            remedy = "choose another disk with FOLDER= or --folder"
            raise StorageFull(f"{self.models} has no {format_bytes(nbytes)} for a model", remedy)
        write(unfinished / path.name)
        self.card.release()
        return (unfinished / path.name).rename(path)
