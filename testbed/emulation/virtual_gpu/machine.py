"""A machine with virtual cards: its hardware, its own directories, and the environment that puts a process on it."""

import os
import subprocess
import sys
import uuid
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path
from unittest.mock import patch

from dsd_engine.llama_cpp.native import library
from dsd_engine.weights.gguf import span_files
from testbed.emulation.virtual_gpu import host, system_tools
from testbed.emulation.virtual_gpu.card import GIB, INTEGRATED, Card, CardSpec

BACKEND = Path(__file__).with_name("backend")
REPOSITORY = Path(__file__).parents[3]
GAMING_BANDWIDTHS = {8: 220e9, 12: 330e9, 16: 400e9, 24: 700e9}
"""The approximate bytes per second that typical cards achieve, by their GiB."""


@dataclass(frozen=True, slots=True)
class MachineSpec:
    cards: tuple[CardSpec, ...]
    ram_gib: float = 32
    """The host memory that is free before DSD starts."""
    cpu_bandwidth: float | None = None
    """The CPU's bytes per second. If set, nodes plan with it and the first card's, whatever they would measure here."""


def pc(*card_gib: float, ram_gib: float = 32) -> MachineSpec:
    """Return a PC with a CUDA card of each size."""
    return MachineSpec(tuple(map(CardSpec, card_gib)), ram_gib)


def gaming_pc(card_gib: int) -> MachineSpec:
    """Return a PC with 32 GB of RAM and a typical card of that size. Its desktop takes a part of both."""
    card = CardSpec(card_gib, bandwidth=GAMING_BANDWIDTHS[card_gib], product=f"Virtual {card_gib} GB", foreign_bytes=GIB)
    return MachineSpec((card,), ram_gib=27, cpu_bandwidth=40e9)


def mac(gib: float) -> MachineSpec:
    """Return a Mac with a Max chip. Metal's working set is two thirds of a small memory, or three quarters of a large one."""
    usable = gib * (3 / 4 if gib > 32 else 2 / 3)
    card = CardSpec(usable, "MTL", shared_gib=usable, driver_bytes=0, bandwidth=350e9, flops=12e12, bus_bandwidth=50e9)
    return MachineSpec((card,), gib)


def strix_halo(gib: float = 128, dedicated_gib: float = 96) -> MachineSpec:
    """Return a Strix Halo, whose firmware sets `dedicated_gib` aside. Its driver may borrow half of the rest."""
    shared = (gib - dedicated_gib) / 2
    card = CardSpec(dedicated_gib + shared, "Vulkan", INTEGRATED, shared, 0, bandwidth=215e9, flops=20e12, bus_bandwidth=30e9)
    return MachineSpec((card,), gib - dedicated_gib)


def build_backend(folder: Path, llama_cpp: Path | None = None) -> Path:
    """Compile the virtual GPU against a library of llama.cpp, by default the pinned one, and return its library."""
    built, llama_cpp = folder / "virtual_gpu.so", llama_cpp or library.packaged_libraries()[0]
    options = "-O1", "-Wall", "-shared", "-fPIC", "-Wl,-Bsymbolic,--no-as-needed"
    beside = [*llama_cpp.parent.glob("libggml*.so"), *llama_cpp.parent.glob("libmtmd.so")]
    linked: list[str | Path] = [llama_cpp, *beside, f"-Wl,-rpath,{llama_cpp.parent}", "-lm"]
    subprocess.run(["cc", *options, *sorted(BACKEND.glob("*.c")), *linked, "-o", built], check=True)
    return built


class Machine:
    """A new machine whose files are in `folder`. `backend` is the result of `build_backend`."""

    def __init__(self, folder: Path, spec: MachineSpec, backend: Path) -> None:
        self.folder = folder
        self.hub_cache = folder / "cache" / "hub"
        (folder / "site").mkdir(parents=True)
        (folder / "site" / "sitecustomize.py").symlink_to(host.__file__)
        (folder / "site" / "pynvml.py").symlink_to(system_tools.__file__)
        (folder / "site" / "ioreg").write_text(f'#!/bin/sh\nexec "{sys.executable}" -S -m {system_tools.__name__}\n')
        (folder / "site" / "ioreg").chmod(0o755)
        (folder / "boot_id").write_text(str(uuid.uuid4()))
        self.set_ram(int(spec.ram_gib * GIB))
        self.cards = [Card.create(folder / f"{index}.card", card, index) for index, card in enumerate(spec.cards)]
        self.environment = {
            library.VARIABLE: str(backend),
            "VIRTUAL_GPU_CARDS": ":".join(str(card.path) for card in self.cards),
            "VIRTUAL_MACHINE": str(folder),
            "PYTHONPATH": f"{folder / 'site'}:{REPOSITORY}",
            "PATH": f"{folder / 'site'}:{os.environ['PATH']}",
            "XDG_DATA_HOME": str(folder / "data"),
            "XDG_CONFIG_HOME": str(folder / "config"),
            "HF_HOME": str(self.hub_cache.parent),
            "HF_HUB_CACHE": str(self.hub_cache),
            "HF_HUB_OFFLINE": "1",
            "DSD_NO_LAN": "1",
            "DSD_NO_PORT_MAPPING": "1",
        }
        if spec.cpu_bandwidth:
            self.environment[host.BANDWIDTHS] = f"{spec.cpu_bandwidth} {spec.cards[0].bandwidth}"

    @property
    def card(self) -> Card:
        """The machine's only card."""
        (card,) = self.cards
        return card

    def patch_workers(self, code: str) -> None:
        """Run Python code at the start of each llama.cpp worker on this machine, from now on."""
        (self.folder / host.WORKER_PATCH).write_text(code)

    def set_ram(self, nbytes: int) -> None:
        """Change the host memory that other programs leave to DSD."""
        (self.folder / "ram.new").write_text(str(nbytes))
        (self.folder / "ram.new").replace(self.folder / "ram")

    @contextmanager
    def entered(self) -> Iterator[None]:
        """Put this process on the machine. The llama.cpp workers that it starts meanwhile stay there."""
        with ExitStack() as stack:
            stack.enter_context(patch.dict(os.environ, self.environment))
            stack.enter_context(patch.object(span_files, "root", lambda: self.folder / "spans"))
            for module, name, value in host.replacements(self.folder):
                stack.enter_context(patch.object(module, name, value))
            yield
