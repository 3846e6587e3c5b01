"""The memory, speed and options with which a node would serve any model. Only forecasts for users read them."""

from dataclasses import dataclass

MAX_GPUS = 16


@dataclass(frozen=True, slots=True)
class GpuResources:
    name: str
    budget: int
    bytes_per_second: int = 0
    """How fast it reads weights; 0 if that has not been measured."""
    dedicated: int | None = None
    """The bytes that the firmware reserves for a GPU in host memory."""


@dataclass(frozen=True, slots=True)
class Resources:
    """The budgets are those of `Hardware`, as they are while the node holds no layers. They leave out a second model's."""

    gpus: tuple[GpuResources, ...]
    host_budget: int | None
    context_length: int
    """The context that its owner has given, or 0."""
    sessions: int
    min_sessions: int = 1
    spill_budget: int | None = None
    host_bytes_per_second: int = 0
    """0 if it has not been measured."""
    unbudgeted_bytes: int = 0
    """The usable memory beyond `--memory`, in which a draft model costs the layers nothing."""
    spreads: bool = False
    counts_transients: bool = True
    kv_cache_type: str = "f16"
    cpu_moe: bool = False
    swa_full: bool = False
    wants_head: bool = True
    wants_drafter: bool = True
    named_drafter_bytes: int = 0
    """The memory of a draft model that the owner has named; 0 for the automatic one."""
    expert_cache_bytes: int = 0
    grants_all_cells: bool = False
    """Whether one request may use all KV cells, as in a private swarm."""
    lacks_snapshots: bool = False
