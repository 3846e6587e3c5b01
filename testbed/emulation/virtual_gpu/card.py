"""A virtual card: a file with its settings, memory and counters, which the backend maps in each process that uses it."""

import ctypes as C
import mmap
import os
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from testbed.emulation.virtual_gpu.counts import Copies, Counts, Traffic

MIB, GIB = 1 << 20, 1 << 30
MAX_PROCESSES, CONTENTS = 64, 5
DISCRETE, INTEGRATED = 1, 2
"""Values of ggml_backend_dev_type. Metal calls its unified memory discrete."""


@dataclass(frozen=True, slots=True)
class CardSpec:
    """A kind of GPU. The default speeds are about what an RTX 3090 achieves."""

    gib: float
    backend: str = "CUDA"
    """llama.cpp's name for it: CUDA, ROCm, Vulkan or MTL."""
    kind: int = DISCRETE
    shared_gib: float = 0.0
    """The part of `gib` that it borrows from the host's memory once the rest is full."""
    driver_bytes: int = 300 * MIB
    """The bytes that the driver takes for each process that has used the card."""
    bandwidth: float = 700e9
    """Bytes per second within the card."""
    flops: float = 60e12
    bus_bandwidth: float = 12e9
    acceptance: float = 0.75
    """How often a drafter or a draft head favours the target's token. One that renumbers its positions never does."""
    computes: bool = False
    """Whether the card stores its tensors and lets the CPU compute them, for small models with real weights."""
    spills: bool = False
    """Whether its driver puts what does not fit into host memory, as on Windows. It then reports no error."""
    product: str = "Virtual GPU"
    """DSD takes cards of one name for equals, unless they measure very differently."""
    foreign_bytes: int = 0
    """The card's memory that other programs, such as the desktop, take."""

    @property
    def counts_one_process(self) -> bool:
        """Whether llama.cpp's free memory ignores all other processes, as on Windows and Macs."""
        return self.spills or self.backend == "MTL"


class _State(C.Structure):
    """CardState of backend/virtual_gpu.h."""

    _fields_ = (
        ("name", C.c_char * 16),
        ("product", C.c_char * 32),
        ("bus_id", C.c_char * 16),
        *((name, C.c_int64) for name in ("kind", "total_bytes", "shared_bytes", "driver_bytes", "foreign_bytes")),
        *((name, C.c_int64) for name in ("computes", "spills", "counts_one_process")),
        *((name, C.c_int64) for name in ("graphs_until_failure", "replays_stale_graphs")),
        *((name, C.c_double) for name in ("bandwidth", "flops", "bus_bandwidth", "acceptance", "time_scale", "busy_until")),
        *((name, C.c_int64 * MAX_PROCESSES) for name in ("used", "pinned")),
        *((name, C.c_int64 * 2 * CONTENTS) for name in ("up", "down")),
    )


class Card:
    """The controls and counters of the card at `path`."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self._log = path.with_name(f"{path.name}.log")
        with path.open("r+b") as file:
            self._state = _State.from_buffer(mmap.mmap(file.fileno(), 0))
        self.reset_counts()

    @classmethod
    def create(cls, path: Path, spec: CardSpec, index: int = 0) -> "Card":
        """Create the card that has the number `index` in its machine."""
        names = f"{spec.backend}{index}".encode(), spec.product.encode(), f"0000:{index + 1:02x}:00.0".encode()
        state = _State(*names, spec.kind, int(spec.gib * GIB), int(spec.shared_gib * GIB), time_scale=1)
        settings = "driver_bytes", "foreign_bytes", "computes", "spills", "bandwidth", "flops", "bus_bandwidth", "acceptance"
        for name in (*settings, "counts_one_process"):
            setattr(state, name, getattr(spec, name))
        path.write_bytes(bytes(state))
        path.with_name(f"{path.name}.log").write_bytes(b"")
        return cls(path)

    @property
    def backend(self) -> str:
        return str(self._state.name.decode().rstrip("0123456789"))

    @property
    def bus_id(self) -> bytes:
        return bytes(self._state.bus_id)

    @property
    def spills(self) -> bool:
        return bool(self._state.spills)

    @property
    def total_bytes(self) -> int:
        return int(self._state.total_bytes)

    @property
    def free_bytes(self) -> int:
        """The memory that is left. It is negative by what the driver has spilled."""
        return self.total_bytes - int(self._state.foreign_bytes) - self._of_live_processes(self._state.used)

    @property
    def host_bytes(self) -> int:
        """The host memory that is pinned for the card, or that it has borrowed or spilled to."""
        return self._of_live_processes(self._state.pinned) + max(0, int(self._state.shared_bytes) - self.free_bytes)

    def set_time_scale(self, factor: float) -> None:
        """Make all work take `factor` times its modelled time. With 0 nothing waits, but DSD then measures only the host."""
        self._state.time_scale = factor

    def fail_graph(self, number: int) -> None:
        """Let the graph with this number, counted from 1 and from now, compute nothing and fail as on Metal. 0 lets none."""
        self._state.graphs_until_failure = number

    @property
    def has_pending_failure(self) -> bool:
        return bool(self._state.graphs_until_failure)

    def replay_stale_graphs(self) -> None:
        """Let each graph that CUDA would replay keep the results of its previous run."""
        self._state.replays_stale_graphs = True

    @contextmanager
    def filled(self, leaving: int = 0) -> Iterator[None]:
        """Let another program take all free memory but `leaving` bytes."""
        taken = max(0, self.free_bytes - leaving)
        self._state.foreign_bytes += taken
        try:
            yield
        finally:
            self._state.foreign_bytes -= taken

    def reset_counts(self) -> None:
        self._at_reset = _State.from_buffer_copy(self._state)
        self._free_at_reset = self.free_bytes
        self._log_start = self._log.stat().st_size

    def counts(self) -> Counts:
        """Return what all processes have done on the card since `reset_counts`."""
        now, before = self._state, self._at_reset
        counts = Counts(_traffic(now.up, before.up), _traffic(now.down, before.down), self._free_at_reset)
        with self._log.open() as log:
            log.seek(self._log_start)
            counts.add_log(log.read().split("\n")[:-1])  # The last line may be incomplete.
        return counts

    def _of_live_processes(self, by_slot: Sequence[int]) -> int:
        total = 0
        with self.path.open("r+b", buffering=0) as file:
            for slot, nbytes in enumerate(by_slot):
                file.seek(slot)
                try:
                    os.lockf(file.fileno(), os.F_TEST, 1)
                except (BlockingIOError, PermissionError):
                    total += nbytes
        return total


def _traffic(now: Sequence[Sequence[int]], before: Sequence[Sequence[int]]) -> Traffic:
    return Traffic(*(Copies(new[0] - old[0], new[1] - old[1]) for new, old in zip(now, before, strict=True)))
