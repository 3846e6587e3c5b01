"""The choice among a family's draft models, by the predicted time per token of pipelined speculation.

    time per token = a draft step + the hosts' time for a draft + the share of rejected tokens * a round

A larger draft model takes longer for each step, and loses fewer rounds. So it pays once a round is long enough. Clients,
nodes and `dsd plan` all decide with `choose_draft_model`.
"""

import math
from collections.abc import Sequence
from dataclasses import dataclass

from dsd_core.activations.choice import LAN_ROUND_TRIP
from dsd_core.planning.token_rate import DRAFTER_STEP_SECONDS, HOST_TIMES

FAR_SECONDS = 0.03
"""The network's delay per round from which a pipeline counts as far. A few hops over Wi-Fi stay below it, and there the drafter
and the stages take turns, which this prediction does not describe."""
MIN_GAIN = 1.05
"""The predicted speedup that is worth another draft model. It is also the hysteresis against jitter."""
SECOND_CHOICES_IN_FLIGHT = 0.5
"""The share of right second choices that a tree has sent in time. It is fitted to simulated trees at a round trip of 140 ms."""


@dataclass(frozen=True, slots=True)
class Acceptance:
    """The shares of the target's tokens that are a draft model's first choice, and among its first two."""

    first: float
    first_two: float


SMALL_ACCEPTANCE, LARGER_ACCEPTANCE = Acceptance(0.799, 0.887), Acceptance(0.822, 0.917)
"""The priors for a family's smallest model, and for one of about three times its size.

They were measured for SmolLM2-135M and SmolLM2-360M, on 1,128 tokens of eight greedy answers of SmolLM2-1.7B: four of code
and four of prose. No other family was measured."""


@dataclass(frozen=True, slots=True)
class DraftModel:
    name: str
    weights: int
    """The bytes that a draft step reads."""
    memory: int
    """The bytes that it needs with its buffers and its KV cache."""
    acceptance: Acceptance = SMALL_ACCEPTANCE


@dataclass(frozen=True, slots=True)
class Round:
    """A frame's way from the user through a pipeline and back."""

    seconds: float
    network_seconds: float
    """The part of `seconds` that is the links' delay."""
    can_branch: bool = True
    """Whether the stages verify trees. Recurrent layers verify only chains."""

    @property
    def is_far(self) -> bool:
        return self.network_seconds >= FAR_SECONDS


LOCAL_ROUND = Round(0.0, 0.0)
"""Stands for a pipeline whose distance does not concern the user's draft model."""


def rejected_share(acceptance: Acceptance = SMALL_ACCEPTANCE, *, can_branch: bool = True) -> float:
    """Return the share of tokens that are not in flight when they are committed. Each of them costs a round."""
    second_choices = SECOND_CHOICES_IN_FLIGHT * (acceptance.first_two - acceptance.first) if can_branch else 0.0
    return 1 - acceptance.first - second_choices


def pipelined_token_seconds(round_: Round, step_seconds: float, acceptance: Acceptance = SMALL_ACCEPTANCE) -> float:
    """Predict the time per token while drafts are made during the verification of earlier ones."""
    return step_seconds + HOST_TIMES.per_draft + rejected_share(acceptance, can_branch=round_.can_branch) * round_.seconds


def draft_step_seconds(weights: int, bytes_per_second: float) -> float:
    """Return the time of one step of a draft model with `weights` bytes, on a device that reads them at that rate."""
    return DRAFTER_STEP_SECONDS + weights / bytes_per_second


def choose_draft_model(
    family: Sequence[DraftModel],
    round_: Round,
    bytes_per_second: float | None,
    free_bytes: float = math.inf,
    held: DraftModel | None = None,
) -> DraftModel:
    """Return the draft model to use. `family` begins with the smallest, which is the choice on a LAN and if no other fits.

    `bytes_per_second` and `free_bytes` describe the GPU that drafts. Without one the speed is None, and the smallest stays: a
    CPU's steps grow with the parameters and the tree's rows, not with the bytes, and they take the cores from a stage.

    `held` is the model in use, by default the smallest. It stays unless another is clearly faster, so that a round trip near a
    limit changes nothing.
    """
    smallest = family[0]
    held = held or smallest
    if bytes_per_second is None or round_.network_seconds < LAN_ROUND_TRIP:
        return smallest
    if not round_.is_far:
        return held

    def token_seconds(model: DraftModel) -> float:
        return pipelined_token_seconds(round_, draft_step_seconds(model.weights, bytes_per_second), model.acceptance)

    fitting = [model for model in family if model == smallest or model.memory <= free_bytes]
    fastest = min(fitting, key=token_seconds)
    return fastest if MIN_GAIN * token_seconds(fastest) < token_seconds(held) else held
