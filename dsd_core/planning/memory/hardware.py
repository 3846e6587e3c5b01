"""A machine as the memory planner sees it: its GPUs and its host memory, each with a budget and a speed."""

from collections.abc import Sequence
from dataclasses import dataclass, replace

GPU_BYTES_PER_SECOND, CPU_BYTES_PER_SECOND = 300e9, 40e9
"""The assumed speeds of devices that were not measured: a mid-range card, and two channels of DDR4."""
UNIFIED_BYTES_PER_SECOND = 90e9
"""The assumed memory bandwidth of a small GPU in host memory, such as that of a Mac of 16 GB."""


@dataclass(frozen=True, slots=True)
class Gpu:
    name: str
    budget: int
    """The bytes that a span may take on it."""
    bytes_per_second: float = GPU_BYTES_PER_SECOND
    """How fast it reads weights when it computes one token."""
    dedicated: int | None = None
    """The bytes that the firmware reserves for a GPU in host memory. Only the rest is charged to the host."""

    def host_bytes(self, used: int) -> int:
        return 0 if self.dedicated is None else max(0, used - self.dedicated)


@dataclass(frozen=True, slots=True)
class Hardware:
    """The memory that a node may fill. Without GPUs, the host stands for the one device that computes."""

    host_budget: int | None
    """The bytes of host memory that a span may take; None if there is no known limit."""
    gpus: tuple[Gpu, ...] = ()
    """The fastest comes first."""
    host_bytes_per_second: float = CPU_BYTES_PER_SECOND
    spill_budget: int | None = None
    """The most bytes of layers that may go to the host for lack of GPU memory; None leaves it to `host_budget`."""
    experts_on_host: bool = False
    """Whether the user wants all routed experts in host memory. They then do not count as spilled."""
    spreads: bool = False
    """Whether the user wants a span divided among all GPUs by their memory, although some are slower."""
    counts_transients: bool = True
    """Whether `host_budget` must also cover what lies there briefly: queued rows, and the copy of a KV cache that grows."""
    host_name: str = "cpu"

    def without(self, nbytes: int) -> "Hardware":
        """Return the hardware that is left if another program takes `nbytes` of the fastest device."""
        if not self.gpus:
            return replace(self, host_budget=_less(self.host_budget, nbytes))
        first = self.gpus[0]
        dedicated = _less(first.dedicated, nbytes)
        gpus = replace(first, budget=max(0, first.budget - nbytes), dedicated=dedicated), *self.gpus[1:]
        return replace(self, gpus=gpus, host_budget=_less(self.host_budget, first.host_bytes(nbytes)))

    def with_budgets(self, budgets: Sequence[int]) -> "Hardware":
        return replace(self, gpus=tuple(replace(gpu, budget=budget) for gpu, budget in zip(self.gpus, budgets, strict=True)))

    @property
    def bytes_per_second(self) -> float:
        """The rate at which the fastest device reads weights."""
        return self.gpus[0].bytes_per_second if self.gpus else self.host_bytes_per_second

    @property
    def fast_bytes(self) -> int | None:
        """The budget of the GPUs together, or without any that of the host."""
        if not self.gpus:
            return self.host_budget
        beyond_host = sum(gpu.budget - gpu.host_bytes(gpu.budget) for gpu in self.gpus)
        total = sum(gpu.budget for gpu in self.gpus)
        return total if self.host_budget is None else min(total, beyond_host + self.host_budget)

    @property
    def total_bytes(self) -> int | None:
        """The most that a span can take of all memories together. Unified memory counts once."""
        if not self.gpus:
            return self.host_budget
        in_host = sum(gpu.host_bytes(gpu.budget) for gpu in self.gpus)
        spill = _less(self.host_budget, in_host)
        if self.spill_budget is not None and not self.experts_on_host:
            spill = self.spill_budget if spill is None else min(spill, self.spill_budget)
        return None if spill is None else (self.fast_bytes or 0) + spill


def _less(budget: int | None, nbytes: int) -> int | None:
    return None if budget is None else max(0, budget - nbytes)
