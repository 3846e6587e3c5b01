"""The hardware that the test bed emulates: pass times of GPUs, and links.

dense        A 70B at 4 bits on RTX 3090, estimated. Its cost of depth is scaled from a 7B in llama.cpp's `benches`.
dense-metal  The same on an M2 Ultra, estimated from a 7B's curve in llama.cpp's `benches`.
moe-cuda     gpt-oss-120B on a DGX Spark, from llama.cpp's `benches`.
moe-metal    gpt-oss-120B on an M2 Ultra, from the same.
moe-vulkan   Qwen3-Coder-Next on a Strix Halo, from llama.cpp's thread 25356 up to 9 rows, and estimated beyond.
host         gpt-oss-120B on an RTX 3090 with its experts in host memory, fitted to the 32 and 1,682 tokens/s that
             ai-maestro.online reports.
fast-moe     Qwen3.6 35B-A3B on an RTX 3090, deduced up to 8 rows from the rounds in
             thc1006/qwen3.6-speculative-decoding-rtx3090, and estimated beyond.
fast-dense   Qwen3.8 27B on an RTX 3090, estimated.
dense-12gb   Qwen3.8 27B on two cards of 12 GB, estimated.

The times of 512 rows and of a draft step are all estimates. The published curves batch separate sequences, which may use more
distinct experts than the drafts of one sequence do. Metal and Vulkan skip masked KV cells by themselves, so their profiles
overcharge DSD for several agents. A profile with `-x3` takes three times as long, which stands in for a faster host.

A machine has one uplink for all its peers, with a queue of 200 ms, and an unlimited downlink. TCP uses Cubic, loss is random,
and jitter never reorders packets. BENCHMARKS.md says which of Wi-Fi's figures are guessed.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field, replace

from dsd_core.speculation.sampling.sampling import SamplingParams
from testbed.emulation.internet import HOME_UPLINK, Uplink

PassTimes = Mapping[int, float]
"""The milliseconds of a pass through a whole model, by its rows. It is linear between entries, and beyond the last two."""
ATTENTION_CELLS = 32_768
STATE_BYTES = 150 << 20
"""A hybrid's recurrent state, which is that of Qwen3.8 27B on every profile."""
KV_VALUES = 32_768
"""The keys and values of one token in all attention layers of Qwen3.8 27B."""
HOST_BYTES_PER_SECOND = 10e9
"""A copy between a GPU and pageable host memory."""
USUAL_TOP_K = 20
"""Qwen's model cards ask for it. Without a top-k, llama-server samples from the whole vocabulary, about 4 ms per token."""
QWEN_SAMPLING = SamplingParams(temperature=1.0, top_p=0.95, top_k=USUAL_TOP_K)
GPT_OSS_SAMPLING = SamplingParams(temperature=1.0)


@dataclass(frozen=True, slots=True)
class Profile:
    """A target and its drafter on one kind of hardware. `width` is the target's hidden size."""

    width: int
    target: PassTimes
    drafter: PassTimes
    attention: PassTimes = field(default_factory=dict)
    """The time that `ATTENTION_CELLS` cells of KV cache add to a pass of the target, by the rows that attend to them."""
    rebuild_share: float = 0.0
    """The extra time of a pass that cannot reuse its graph, as a share of a one-row pass."""
    bytes_per_second: float = 750e9
    """The speed of its memory, at which it reads and writes recurrent states."""
    head_ms: float | None = None
    """A step of the target's MTP head, if it differs from the drafter's."""
    sampling: SamplingParams = QWEN_SAMPLING
    """How the modelled family's card says to sample."""

    @property
    def head_step_ms(self) -> float:
        return self.drafter[1] if self.head_ms is None else self.head_ms

    def slowed(self, factor: float) -> "Profile":
        """Return hardware that takes `factor` times as long. Divided by that, its results stand in for a faster host."""

        def scaled(times: PassTimes) -> PassTimes:
            return {rows: factor * ms for rows, ms in times.items()}

        return replace(
            self,
            target=scaled(self.target),
            drafter=scaled(self.drafter),
            attention=scaled(self.attention),
            bytes_per_second=self.bytes_per_second / factor,
            head_ms=factor * self.head_step_ms,
        )


BESIDE_DENSE, BESIDE_MOE = {1: 4.2, 2: 4.3}, {1: 3.0, 2: 3.1}
CUDA_GRAPH_GAIN = 0.11
PROFILES = {
    "dense": Profile(
        8192, {1: 54, 2: 56, 4: 61, 8: 71, 16: 90, 32: 128, 512: 1280}, BESIDE_DENSE, {1: 16, 4: 16, 512: 670}, CUDA_GRAPH_GAIN
    ),
    "dense-metal": Profile(
        8192, {1: 105, 2: 124, 4: 150, 8: 260, 16: 410, 32: 430, 512: 4400}, BESIDE_DENSE, {1: 40, 8: 200, 512: 6900}
    ),
    "moe-cuda": Profile(
        2880,
        {1: 17.5, 2: 27, 4: 41, 8: 50, 16: 66, 32: 91, 512: 310},
        BESIDE_MOE,
        {1: 6, 4: 6, 512: 117},
        CUDA_GRAPH_GAIN,
        bytes_per_second=230e9,
        sampling=GPT_OSS_SAMPLING,
    ),
    "moe-metal": Profile(
        2880,
        {1: 11.3, 2: 17, 4: 26, 8: 45, 16: 73, 32: 115, 512: 500},
        BESIDE_MOE,
        {1: 3, 8: 15, 512: 400},
        sampling=GPT_OSS_SAMPLING,
    ),
    "moe-vulkan": Profile(
        2048, {1: 22, 2: 29, 4: 42, 8: 65, 9: 109, 32: 200, 512: 860}, BESIDE_MOE, {1: 5, 512: 950}, bytes_per_second=200e9
    ),
    # From 32 rows on, llama.cpp uploads the experts to the GPU for the pass.
    "host": Profile(
        2880,
        {1: 31, 2: 46, 4: 75, 8: 125, 16: 200, 31: 300, 32: 1042, 512: 1210},
        BESIDE_MOE,
        {1: 2, 4: 2, 512: 117},
        CUDA_GRAPH_GAIN,
        sampling=GPT_OSS_SAMPLING,
    ),
    "fast-moe": Profile(
        2048,
        {1: 8.1, 2: 11, 4: 17, 8: 32, 16: 42, 32: 55, 512: 170},
        BESIDE_MOE,
        {1: 1.3, 4: 1.3, 512: 40},
        CUDA_GRAPH_GAIN,
        head_ms=1.5,
    ),
    "fast-dense": Profile(
        5120,
        {1: 24, 2: 25, 4: 28, 8: 34, 16: 42, 32: 56, 512: 420},
        BESIDE_MOE,
        {1: 3, 4: 3, 512: 110},
        CUDA_GRAPH_GAIN,
        head_ms=2.0,
    ),
    # One row reads 15.8 GB of weights at 330 GB/s. The other times are those of `fast-dense`, doubled like that one.
    "dense-12gb": Profile(
        5120,
        {1: 48, 2: 50, 4: 56, 8: 68, 16: 84, 32: 112, 512: 840},
        BESIDE_DENSE,
        {1: 6, 4: 6, 512: 220},
        CUDA_GRAPH_GAIN,
        bytes_per_second=330e9,
        head_ms=4.0,
    ),
}
PROFILES |= {f"{name}-x3": PROFILES[name].slowed(3) for name in ("fast-moe", "fast-dense")}
LINKS = {
    "lan": Uplink(delay_ms=0.1, mbit=1000),
    "wifi": Uplink(delay_ms=1, mbit=155, jitter_ms=0.8),
    "wifi-poor": Uplink(delay_ms=1.25, mbit=22, jitter_ms=2),
    "unlimited": Uplink(delay_ms=HOME_UPLINK.delay_ms),
    "home": HOME_UPLINK,
    "fibre": replace(HOME_UPLINK, mbit=100),
    "ocean": replace(HOME_UPLINK, delay_ms=70),
}
