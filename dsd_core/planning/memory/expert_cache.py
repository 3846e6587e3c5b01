"""The step after the memory plan that makes space for llama.cpp's expert cache, which keeps the busiest experts on the GPU.

Cached experts also stay in host memory. So the experts of further layers move there, and their GPU memory becomes the cache.
The span, the context, the pass size and the draft model's memory stay as planned.

The cache is off by default, because users of llama.cpp found it slower than static placement in these cases (tokens/s):

    static  cached
    8.0     3.6      PCIe x4, and too little RAM for the model (github.com/Localcrap/llama.cpp)
    58      53       PCIe 3, with a CPU share of 0; with a draft head, 71 and 46 (a second-hand report)
    36      34       a laptop on Windows, with a draft head and unpinned memory; 48 with a CPU share of 0.95
                     (github.com/ebelo/Qwen3.6-35B-A3B-GGUF-RTX-PRO-1000-8GB)

A CPU share of 0 won with a fast link and many hits, and 0.9 to 0.95 otherwise. At 1, the cache never changes once it is full.
Windows pins only half of the RAM.
"""

from bisect import bisect_left
from dataclasses import dataclass, replace
from itertools import accumulate

from dsd_core.errors import ErrorText
from dsd_core.planning.memory.layout import GpuShare, MemoryLayout
from dsd_core.planning.memory.memory_plan import MemoryPlanner
from dsd_core.planning.memory.packing import MemoryDemand
from dsd_core.sizes import format_bytes

NEEDS_CUDA = "it needs a GGUF model whose layers lie on one NVIDIA card, with CUDA"
NEEDS_1_0 = ErrorText("it needs llama.cpp 1.0", "run `dsd setup --no-wheel`")


@dataclass(frozen=True, slots=True)
class ExpertCachePlan:
    layout: MemoryLayout
    problem: str = ""
    """Why the layout is still the static one, although a cache was asked for."""


def plan_expert_cache(planner: MemoryPlanner, static: MemoryLayout, nbytes: int) -> ExpertCachePlan:
    """Add a cache of `nbytes` to a layout of `planner`, or of as many as the GPU can give. With 0, the layout stays."""
    if not nbytes:
        return ExpertCachePlan(static)
    span = static.span
    experts = [layer.experts for layer in planner.parts.layers[span.start : span.stop]]
    if problem := _why_unsuited(planner, static, experts):
        return ExpertCachePlan(static, problem)

    # freed[count] is the GPU memory of the experts of `count` further layers.
    freed, unplanned = [0, *accumulate(experts[static.host_experts :])], _unplanned_gpu_bytes(planner, static)
    count = min(bisect_left(freed, nbytes), len(freed) - 1)
    moved, host_experts = freed[count], static.host_experts + count
    cached_experts = sum(experts[static.cpu_layers : host_experts])
    size = min(nbytes, moved + unplanned, cached_experts)

    spare_ram = _spare_host_bytes(planner, static)
    if spare_ram is not None and moved > spare_ram:
        cause = f"it needs {format_bytes(moved)} more host memory, and {format_bytes(spare_ram)} is left"
        return ExpertCachePlan(static, ErrorText(cause, "pass a smaller --expert-cache", "free some RAM", "raise --memory"))
    # In a smaller cache, each token would evict the experts of the one before.
    token_bytes = int(planner.parts.active_share * cached_experts)
    if size < token_bytes:
        cause = f"{format_bytes(size)} cannot hold the {format_bytes(token_bytes)} of experts that one token reads"
        remedy = "pass a larger --expert-cache" if size == nbytes else "the GPU has no more to give"
        return ExpertCachePlan(static, ErrorText(cause, remedy))

    layout = replace(
        static,
        gpus=(_gpu_with_cache(planner, static, size - moved),),
        host_experts=host_experts,
        host_bytes=static.host_bytes + moved,
        spilled_bytes=static.spilled_bytes + moved,
        expert_cache_bytes=size,
        cached_expert_bytes=cached_experts,
    )
    return ExpertCachePlan(layout)


def _why_unsuited(planner: MemoryPlanner, static: MemoryLayout, experts: list[int]) -> str:
    if not any(experts):
        return "these layers have no experts"
    discrete = [gpu.name for gpu in planner.hardware.gpus if gpu.dedicated is None and gpu.name.startswith("cuda")]
    if len(static.gpus) != 1 or static.gpus[0].name not in discrete:
        return NEEDS_CUDA
    if not static.host_experts:
        return "all experts of these layers fit the GPU, which is faster"
    return "" if any(experts[static.cpu_layers :]) else "the CPU computes all layers that have experts"


def _unplanned_gpu_bytes(planner: MemoryPlanner, static: MemoryLayout) -> int:
    """Return what the planned context and the draft model leave of the GPU. With `--cpu-moe`, that may be most of it."""
    (share,) = static.gpus
    budget = next(gpu.budget for gpu in planner.hardware.gpus if gpu.name == share.name)
    return max(0, budget - share.nbytes - static.reserved_bytes)


def _spare_host_bytes(planner: MemoryPlanner, static: MemoryLayout) -> int | None:
    """Return the further weights that host memory can take, or None if it has no known limit."""
    hardware = planner.hardware
    budgets = (hardware.host_budget, static.host_bytes), (hardware.spill_budget, static.spilled_bytes)
    return min((max(0, budget - used) for budget, used in budgets if budget is not None), default=None)


def _gpu_with_cache(planner: MemoryPlanner, static: MemoryLayout, growth: int) -> GpuShare:
    """Return the GPU's share with `growth` more bytes. The KV cache gives those up only beyond its planned size."""
    (share,) = static.gpus
    planned = planner.packer_of(static).cache_bytes(static.span[static.cpu_layers :], MemoryDemand.of(static))
    return replace(share, nbytes=share.nbytes + growth, cache_limit=max(planned, share.cache_limit - max(0, growth)))
