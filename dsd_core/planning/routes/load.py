"""The delay that the other requests on a stage add to each decode round of a new one."""

from dataclasses import dataclass

from dsd_core.planning.routes.ways import TYPICAL_FRAME_TOKENS
from dsd_core.speculation.costs import CostCurve

ROUNDS = 64
"""The assumed number of decode rounds per request, for weighing a time that is spent once against one per round."""


@dataclass(frozen=True, slots=True)
class StageLoad:
    """The requests that a new one would meet on a stage."""

    running: int = 0
    waiting: int = 0
    prefill_rows: int = 0
    is_full: bool = False
    """Whether the new request would have to queue for KV cache."""


def delay_seconds(load: StageLoad, costs: CostCurve, prefill_row_seconds: float) -> float:
    """Return the seconds per round that `load` adds to a request's time on an idle stage.

    The sessions share their passes, and a frame often waits for the pass in progress. In a queue, all requests are taken to be
    equally long, so each one ahead costs its share of the sessions that run at a time.
    """
    batch = max(1, load.running) if load.is_full else load.running + 1
    per_round = costs.seconds(TYPICAL_FRAME_TOKENS * batch) * (2 - 1 / batch)
    turns = (load.running + load.waiting + 1) / batch
    return max(0.0, per_round * turns - costs.seconds(TYPICAL_FRAME_TOKENS)) + load.prefill_rows * prefill_row_seconds / ROUNDS
