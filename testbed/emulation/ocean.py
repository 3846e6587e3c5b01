"""A 14B on gaming GPUs across an ocean, in virtual time. The real session and schedules replay recorded answers.

The pass times are estimated from memory bandwidth and from the timings that SwarmLLM reports for Qwen2.5 14B at 4 bits.
SmolLM2 stands in for Qwen2.5: its 1.7B has written the answers, and its 360M and 135M play the 1.5B and the 0.5B.
Nothing may be tuned on these recordings. With the other drafter and file in turn, this makes them:

    python -m benchmarks record --file recordings/prompts.jsonl --out recordings/drafts_360m.jsonl \\
        --model HuggingFaceTB/SmolLM2-1.7B-Instruct:Q8_0 --drafter HuggingFaceTB/SmolLM2-360M-Instruct:Q8_0
"""

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from dsd_core.planning.drafter_choice import Round, choose_draft_model
from dsd_core.speculation.drafting.draft_cache import DraftCache
from dsd_core.speculation.schedules.streaming import Streaming, WarmState
from dsd_engine.loader.siblings import SIBLINGS, gguf_sizes
from testbed.emulation.ahead_world import AheadWorld
from testbed.emulation.gpu_profiles import CUDA_GRAPH_GAIN, LINKS, PassTimes, Profile
from testbed.emulation.gpu_world import Gpus, HostWork
from testbed.emulation.recorded import Trace, read_recording
from testbed.emulation.replay_world import GpuReplayWorld

OCEAN = LINKS["ocean"]
LAYERS, WIDTH = 48, 5120
TARGET_BYTES = 8.5e9
"""The weights that a pass reads."""
TARGET_MS = {1: 30, 2: 31, 4: 34, 8: 42, 16: 48, 32: 60, 64: 90, 128: 160, 512: 560}
"""The time of a pass by its rows, with all layers on the far card, an RTX 3060."""
NEAR_TIME_SHARE = 0.8
"""The user's card, an RTX 3070, needs this share of the far card's time."""
NEAR_LAYER_SHARE = 9 / LAYERS
"""The layers that fit on the user's card beside the larger drafter."""
ROW_BITS = 1.06 * 4.25 * WIDTH
"""A hidden state in `rot4`, with the headers of gRPC, TLS and TCP."""
HOST = HostWork(draft_request=HostWork().draft_request + 0.2)
"""A draft request also waits for the draft cache's guesses: about two lookups, of which one took 0.1 ms on the test bed."""
RECORDINGS = Path(__file__).with_name("recordings")
KINDS = ("code", "prose")
"""The kinds of `prompts.jsonl`, which alternate. The prompts are model-written."""


@dataclass(frozen=True)
class RecordedDrafter:
    """A draft model's step on the user's card, and the recording with its candidates."""

    name: str
    step_ms: PassTimes
    recording: Path

    def traces(self) -> list[Trace]:
        return read_recording(self.recording)


LARGER_DRAFTER = RecordedDrafter("1.5B", {1: 5.2, 8: 5.8, 16: 6.6, 32: 8.0, 64: 11.0}, RECORDINGS / "drafts_360m.jsonl")
SMALL_DRAFTER = RecordedDrafter("0.5B", {1: 3.0, 8: 3.5, 16: 4.0, 32: 4.8, 64: 6.4}, RECORDINGS / "drafts_135m.jsonl")


def default_drafter(free_bytes: float = math.inf) -> RecordedDrafter:
    """Return the size that `--drafter auto` chooses for the split, if the user's card has `free_bytes` for a draft model."""
    [sibling] = (each for each in SIBLINGS if each.safetensors == "Qwen/Qwen2.5-0.5B-Instruct")
    family = gguf_sizes(sibling, LAYERS, WIDTH)
    far_seconds, network_seconds = TARGET_MS[1] / 1000, 2 * OCEAN.delay_ms / 1000
    near_seconds = NEAR_TIME_SHARE * far_seconds
    pass_seconds = NEAR_LAYER_SHARE * near_seconds + (1 - NEAR_LAYER_SHARE) * far_seconds
    round_ = Round(network_seconds + pass_seconds, network_seconds)
    chosen = choose_draft_model(family, round_, TARGET_BYTES / near_seconds, free_bytes)
    return (SMALL_DRAFTER, LARGER_DRAFTER)[family.index(chosen)]


def split(drafter: RecordedDrafter) -> Gpus:
    """Return the machines of a user whose card has the drafter and the first layers."""
    assert OCEAN.mbit is not None, "the uplink is limited"
    shares = NEAR_TIME_SHARE * NEAR_LAYER_SHARE, 1 - NEAR_LAYER_SHARE
    row_ms = ROW_BITS / OCEAN.mbit / 1000
    return Gpus(_profile(drafter.step_ms), shares, OCEAN.delay_ms, host=HOST, link_row=row_ms, is_first_local=True)


def whole_far(drafter: RecordedDrafter) -> Gpus:
    """Return the machines of a user whose card has only the drafter."""
    return Gpus(_profile(drafter.step_ms), (1.0,), OCEAN.delay_ms, drafter_at=None, host=HOST)


def _profile(step_ms: PassTimes) -> Profile:
    return Profile(WIDTH, TARGET_MS, step_ms, rebuild_share=CUDA_GRAPH_GAIN)


NewWorld = Callable[[Streaming, Trace, Gpus, DraftCache], GpuReplayWorld]


def worlds_with_node_drafter(drafter: RecordedDrafter) -> NewWorld:
    """Return the worlds of one caller, in which the far card can decode ahead with its own copy of `drafter`."""
    step_ms = {rows: ms / NEAR_TIME_SHARE for rows, ms in drafter.step_ms.items()}
    return partial(AheadWorld, node_step_ms=step_ms, node_state=WarmState())


def replay(traces: Sequence[Trace], machines: Gpus, new_world: NewWorld = GpuReplayWorld) -> list[GpuReplayWorld]:
    """Answer one caller's requests in turn with the default policy. Each inherits the estimates and the draft cache."""
    state, cache, worlds = WarmState(), DraftCache(), []
    for trace in traces:
        worlds.append(new_world(Streaming(state=state), trace, machines, cache))
        worlds[-1].tpot_ms()
    return worlds


def tokens_per_second(worlds: Sequence[GpuReplayWorld]) -> float:
    """Return the speed of these answers together, each from its first token to its last."""
    tokens = sum(len(world.committed) - 1 for world in worlds)
    return tokens / sum(world.committed_at[-1] - world.committed_at[0] for world in worlds)
