"""An estimate of the tokens per second that a pipeline decodes for one request in a short conversation.

    round = the stages' passes + the draft steps + the hosts' time + the network's delay

A round yields one token, and each of its drafts that is accepted. The choice of a split (`partition/splits.py`) minimises
the same round without drafts. After a change to a constant, run `python -m benchmarks what_fits --write`.
"""

from collections.abc import Sequence
from dataclasses import dataclass

MEASURED_STAGES, MEASURED_DRAFTS = 2, 3


@dataclass(frozen=True, slots=True)
class HostTimes:
    """The seconds per round in which no device computes, as BENCHMARKS.md measures them for MEASURED_STAGES on a LAN."""

    plain_round: float
    head_round: float
    """A round with MEASURED_DRAFTS drafts of a head."""

    @property
    def per_stage(self) -> float:
        return self.plain_round / MEASURED_STAGES

    @property
    def per_draft(self) -> float:
        return (self.head_round - self.plain_round) / MEASURED_DRAFTS


HOST_TIMES = HostTimes(plain_round=0.0042, head_round=0.0121)
STAGE_SECONDS = HOST_TIMES.per_stage
"""All nodes split by this figure. So a change of it raises the protocol."""
ROUTING_SECONDS = 0.00008
"""The time that a layer of a mixture of experts takes beyond reading its weights. It runs many small kernels."""
EAGER_LAYER_SECONDS = 0.0006
"""The least time of a layer on a GPU if Python launches each operator. Qwen's speed benchmark has 45 tokens/s for the 36 layers
of Qwen3-8B in transformers, on a card whose memory would allow five times that."""
GPU_ROW_SHARE, CPU_ROW_SHARE, ROUTED_ROW_SHARE = 0.05, 0.17, 0.4
"""The share of a one-row pass that each further row adds. A GPU reads a dense layer's weights once for all rows, and a CPU
adds its arithmetic: 0.07 to 0.27 for 4 to 6 bits per weight, as niizam/klein reports. In a mixture, rows read other experts."""
HEAD_STEP_SECONDS, DRAFTER_STEP_SECONDS = 0.0004, 0.002
"""The time that a step of a draft head, and of a draft model with its many layers, takes beyond reading its weights."""
ACCEPTANCE = 0.75
"""The share of drafts that are accepted. Code has more, and chat fewer."""
MAX_DRAFTS = 6
SHORT_CONVERSATION_TOKENS = 1024


@dataclass(frozen=True, slots=True)
class StagePass:
    """A stage's pass of one row."""

    gpu_seconds: float
    cpu_seconds: float = 0.0
    """The time to read the weights that lie on GPUs, and those in host memory."""
    routed_layers: int = 0
    """How many of its layers are mixtures of experts."""
    conversion_seconds: float = 0.0
    """The time to convert a quantised KV cache to f16, which CUDA does in every pass with kv_rows."""
    eager_layers: int = 0
    """How many of its layers run on a GPU under PyTorch without a CUDA graph."""

    def seconds(self, rows: int) -> float:
        gpu_share, cpu_share = (ROUTED_ROW_SHARE, ROUTED_ROW_SHARE) if self.routed_layers else (GPU_ROW_SHARE, CPU_ROW_SHARE)
        on_gpu = (self.gpu_seconds + ROUTING_SECONDS * self.routed_layers) * (1 + gpu_share * (rows - 1))
        on_cpu = self.cpu_seconds * (1 + cpu_share * (rows - 1))
        return max(on_gpu, EAGER_LAYER_SECONDS * self.eager_layers) + on_cpu + self.conversion_seconds


def tokens_per_second(
    stages: Sequence[StagePass], network_seconds: float, draft_step_seconds: float | None, hosts: HostTimes = HOST_TIMES
) -> float:
    """Return the rate with the best number of drafts per round. `draft_step_seconds` is None if nothing drafts."""

    def rate(drafts: int) -> float:
        passes = sum(stage.seconds(1 + drafts) + hosts.per_stage for stage in stages)
        drafting = drafts * ((draft_step_seconds or 0.0) + hosts.per_draft)
        tokens = sum(ACCEPTANCE**depth for depth in range(1 + drafts))
        return tokens / (passes + drafting + network_seconds)

    most_drafts = 0 if draft_step_seconds is None else MAX_DRAFTS
    return max(map(rate, range(1 + most_drafts)))
