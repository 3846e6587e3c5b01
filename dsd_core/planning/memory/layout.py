"""Where the parts of a span lie on one machine.

layers    | on the CPU | on GPUs, with experts or feed-forward weights on the host | wholly on GPUs | LM head
          0        cpu_layers                                                 host_layers       len(span)
"""

from dataclasses import dataclass
from itertools import accumulate, pairwise

from dsd_core.sizes import format_bytes

PASS_ROWS = 512
"""The usual rows of the largest forward pass. With all weights on the device, larger passes are no faster."""
TILE_ROWS = 64
"""Rows of a flash attention tile on a CPU. Shorter passes use other kernels: they attend more slowly, and upload no experts."""
CACHE_STEP = 256
"""The granularity of a KV cache, in cells."""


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
    """The cells of the KV cache, for all sessions together."""
    host_bytes: int
    """The host memory at the peak, without what a GPU in unified memory takes."""
    relative_time: float
    """The predicted time per token, as a multiple of the time of one layer that does not spill."""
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
    host_ffn: int = 0
    """How many of a dense span's first layers keep their feed-forward weights in host memory."""
    quantises_kv: bool = False
    """Whether the planner has chosen a q8_0 KV cache."""
    sessions: int = 1
    """The conversations whose recurrent states or sliding windows it holds at once."""
    snapshots: int = 0
    """The earlier recurrent states that each sequence keeps, so that as many rejected drafts need no replay."""

    @property
    def sequences(self) -> int:
        """The sequences that have snapshots: one for each conversation, and one for all their drafts."""
        return self.sessions + 1

    @property
    def host_layers(self) -> int:
        """How many of the span's first layers have weights in host memory."""
        return max(self.cpu_layers, self.host_experts, self.host_ffn)

    @property
    def device(self) -> str:
        """The `--device` value of the devices that have layers."""
        return ",".join(gpu.name for gpu in self.gpus) or self.host_name

    @property
    def uploads(self) -> bool:
        """Whether weights lie in host memory beside a GPU, which copies them for every large pass."""
        return bool(self.gpus and self.host_layers)

    def gpu_layers(self) -> list[tuple[GpuShare, range]]:
        """Return each GPU's share with the layers that it has."""
        borders = accumulate((gpu.layers for gpu in self.gpus), initial=self.span.start + self.cpu_layers)
        return [(gpu, range(*ends)) for gpu, ends in zip(self.gpus, pairwise(borders), strict=True)]

    def loads_like(self, other: "MemoryLayout") -> bool:
        """Return whether both put the same weights and buffers on each device. The KV cache grows later, as far as it can."""

        def allocated(layout: MemoryLayout) -> tuple[object, ...]:
            on_host = layout.cpu_layers, layout.host_experts, layout.host_ffn
            return [(gpu.name, gpu.layers) for gpu in layout.gpus], on_host, layout.pass_rows

        return allocated(self) == allocated(other)

    def describe(self) -> str:
        """Say what lies where, as in "0:36 on cuda (10.9 GiB), experts of 0:31 in host memory (52.1 GiB)"."""
        first, start = self.span.start, self.span.start + self.cpu_layers
        on_gpus = [f"{own.start}:{own.stop} on {gpu.name} ({format_bytes(gpu.nbytes)})" for gpu, own in self.gpu_layers()]
        on_host = [f"{first}:{start} on {self.host_name}"] if self.cpu_layers else []
        if self.host_layers > self.cpu_layers:
            weights = "feed-forward weights" if self.host_ffn else "experts"
            on_host.append(f"{weights} of {start}:{first + self.host_layers} in host memory")
        host = [f"{' and '.join(on_host)} ({format_bytes(self.host_bytes)})"] if on_host else []
        cache = [f"{format_bytes(self.expert_cache_bytes)} of the GPU as expert cache"] if self.expert_cache_bytes else []
        snapshots = [f"{self.snapshots} snapshots"] if self.snapshots else []
        kv_cache = ["q8_0 KV cache"] if self.quantises_kv else []
        return ", ".join([*on_gpus, *host, *cache, *snapshots, *kv_cache])
