"""Where the parts of a span lie on one machine.

layers    | on the CPU | on GPUs, with their experts on the host | wholly on GPUs | LM head
          0        cpu_layers                               host_experts      len(span)
"""

from dataclasses import dataclass

from dsd_core.sizes import format_bytes

PASS_ROWS = 512
"""The usual rows of the largest forward pass. With all weights on the device, larger passes are no faster."""
TILE_ROWS = 64
"""Rows of a flash attention tile on a CPU. Shorter passes use other kernels: they attend more slowly, and upload no experts."""


@dataclass(frozen=True, slots=True)
class GpuShare:
    name: str
    layers: int
    nbytes: int
    """The weights, buffers and KV cache on this GPU."""
    cache_limit: int = 1 << 62
    """The bytes that the KV cache never exceeds on it. What looks free may be the draft model's, or not be free at all."""


@dataclass(frozen=True, slots=True)
class MemoryLayout:
    span: range
    gpus: tuple[GpuShare, ...]
    """The GPUs that have layers, in layer order. The last one has the LM head."""
    cpu_layers: int
    """How many of the span's first layers the CPU computes."""
    host_experts: int
    """How many of the span's first layers keep their routed experts in host memory; 0 if they have none."""
    pass_rows: int
    tokens: int
    """The capacity of the KV cache, for all sessions together."""
    host_bytes: int
    """The host memory at the peak, without what a GPU in unified memory takes."""
    layer_units: float
    """The predicted time of one token, in units of a layer that does not spill."""
    spills: bool
    """Whether the host has parts of layers for lack of GPU memory."""
    host_name: str = "cpu"
    reserved_bytes: int = 0
    """The memory that is left free on the fastest device for a draft model, and that it never exceeds."""
    cache_beside_drafter: int = 0
    """The most bytes of KV cache that leave `reserved_bytes` free. More unload the draft model; 0 if it always stays."""
    spilled_bytes: int = 0
    """The weights that lie in host memory for lack of GPU memory."""
    expert_cache_bytes: int = 0
    """The part of the GPU's share that caches experts from host memory (`expert_cache.py`)."""
    cached_expert_bytes: int = 0
    """The experts that compete for that cache."""

    @property
    def device(self) -> str:
        """The `--device` value of the devices that have layers."""
        return ",".join(gpu.name for gpu in self.gpus) or self.host_name

    @property
    def uploads(self) -> bool:
        """Whether weights lie in host memory beside a GPU, which copies them for every large pass."""
        return bool(self.gpus and (self.cpu_layers or self.host_experts))

    def loads_like(self, other: "MemoryLayout") -> bool:
        """Return whether both put the same weights and buffers on each device. The KV cache grows later, as far as it can."""

        def allocated(layout: MemoryLayout) -> tuple[object, ...]:
            return [(gpu.name, gpu.layers) for gpu in layout.gpus], layout.cpu_layers, layout.host_experts, layout.pass_rows

        return allocated(self) == allocated(other)

    def describe(self) -> str:
        """Say what lies where, as in "0:36 on cuda (10.9 GiB), experts of 0:31 in host memory (52.1 GiB)"."""
        first = start = self.span.start
        start += self.cpu_layers
        on_gpus, on_host = [], [f"{first}:{start} on {self.host_name}"] if self.cpu_layers else []
        if self.host_experts > self.cpu_layers:
            on_host.append(f"experts of {start}:{first + self.host_experts} in host memory")
        for gpu in self.gpus:
            on_gpus.append(f"{start}:{start + gpu.layers} on {gpu.name} ({format_bytes(gpu.nbytes)})")
            start += gpu.layers
        host = [f"{' and '.join(on_host)} ({format_bytes(self.host_bytes)})"] if on_host else []
        cache = [f"{format_bytes(self.expert_cache_bytes)} of the GPU as expert cache"] if self.expert_cache_bytes else []
        return ", ".join([*on_gpus, *host, *cache])
