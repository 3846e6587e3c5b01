"""An estimate of the tokens per second that a pipeline decodes for one request in a short conversation.

    round = the stages' passes + the draft steps + the hosts' time + the network's delay

A round yields one token, and each of its drafts that is accepted. The constants are fitted to the emulated GPUs of
BENCHMARKS.md, and `tests/core/pipelines/test_token_rate.py` holds the estimate within a quarter of those figures.
"""

from collections.abc import Sequence
from dataclasses import dataclass

CLIENT_SECONDS, NODE_SECONDS, DRAFT_SECONDS = 0.0026, 0.0047, 0.0028
"""The hosts' time per round, in which no device computes: that of the client, of each stage, and of each draft."""
ROUTING_SECONDS = 0.00008
"""The time that a layer of a mixture of experts takes beyond reading its weights. It runs many small kernels."""
DENSE_ROW_SHARE, COSTLY_ROW_SHARE = 0.05, 0.4
"""The share of a one-row pass that each further row adds. A GPU reads a dense layer's weights once for all rows, whereas
further rows read other experts, and a CPU is limited by its arithmetic."""
HEAD_STEP_SECONDS, DRAFTER_STEP_SECONDS = 0.0004, 0.002
"""The time that a step of a draft head, and of a draft model with its many layers, takes beyond reading its weights."""
ACCEPTANCE = 0.75
"""The share of drafts that are accepted. Code has more, and chat fewer."""
MAX_DRAFTS = 6
SHORT_CONVERSATION_TOKENS = 1024
MAX_UNCONVERTED_ROWS = 2
"""A pass of up to this many rows attends to a quantised KV cache as it is."""


@dataclass(frozen=True, slots=True)
class StagePass:
    """A stage's pass of one row."""

    gpu_seconds: float
    cpu_seconds: float = 0.0
    """The time to read the weights that lie on GPUs, and those in host memory."""
    routed_layers: int = 0
    """How many of its layers are mixtures of experts."""
    conversion_seconds: float = 0.0
    """The time to convert a quantised KV cache to f16."""

    def seconds(self, rows: int) -> float:
        gpu_share = COSTLY_ROW_SHARE if self.routed_layers else DENSE_ROW_SHARE
        on_gpu = self.gpu_seconds + ROUTING_SECONDS * self.routed_layers
        conversion = self.conversion_seconds * (rows > MAX_UNCONVERTED_ROWS)
        return on_gpu * (1 + gpu_share * (rows - 1)) + self.cpu_seconds * (1 + COSTLY_ROW_SHARE * (rows - 1)) + conversion


def tokens_per_second(stages: Sequence[StagePass], network_seconds: float, draft_step_seconds: float | None) -> float:
    """Return the rate with the best number of drafts per round. `draft_step_seconds` is None if nothing drafts."""

    def rate(drafts: int) -> float:
        passes = sum(stage.seconds(1 + drafts) for stage in stages)
        drafting = drafts * ((draft_step_seconds or 0.0) + DRAFT_SECONDS)
        hosts = CLIENT_SECONDS + NODE_SECONDS * len(stages)
        tokens = sum(ACCEPTANCE**depth for depth in range(1 + drafts))
        return tokens / (passes + drafting + hosts + network_seconds)

    most_drafts = 0 if draft_step_seconds is None else MAX_DRAFTS
    return max(map(rate, range(1 + most_drafts)))
