"""Prices a node that holds the whole model and decodes ahead, so that routing and placement can compare it with a split.

Both rank pipelines by the time of a round. Such a node has no rounds through the client, so it counts as the round with which a
pipeline would be as fast. A client's draft model hides most of a round, and the node then counts as a much longer one.
"""

from dataclasses import dataclass
from functools import lru_cache

from dsd_core.planning.drafter_choice import Round, pipelined_token_seconds, rejected_share
from dsd_core.planning.token_rate import StagePass
from dsd_core.speculation.costs import CostCurve
from dsd_core.speculation.schedules.ahead_plan import ahead_token_seconds
from dsd_core.speculation.schedules.plan import MAX_TURN_ROWS

USUAL_DRAFT_STEP_SECONDS = 0.004
"""The step of a draft model that nobody has timed: 0.6 GB of weights on a mid-range card."""
TOKENS_PER_REQUEST = 64
"""The tokens that share the one round trip of a request. It is a short answer, so that the nearer of two similar nodes wins."""


@dataclass(frozen=True, slots=True)
class Ahead:
    """How a node that decodes ahead would serve one request."""

    pass_share: float
    """The node's time per token as a share of its pass. Its own drafts bring that below 1."""
    client_drafts: bool = False
    """Whether the client would keep any other pipeline full with a draft model."""

    def round_seconds(self, pass_seconds: float, round_trip: float) -> float:
        """Return the round that the node counts as. That is its real one if the client's own rounds would be faster."""
        token_seconds = self.pass_share * pass_seconds
        equivalent = token_seconds
        if self.client_drafts:
            drafting_seconds = pipelined_token_seconds(Round(0.0, 0.0), USUAL_DRAFT_STEP_SECONDS)
            equivalent = max(token_seconds, (token_seconds - drafting_seconds) / rejected_share())
        return min(equivalent + round_trip / TOKENS_PER_REQUEST, pass_seconds + round_trip)


@lru_cache(maxsize=256)
def expected_ahead(pass_seconds: float, *, node_drafts: bool, client_drafts: bool) -> Ahead:
    """Describe a node of which only the time of one row through the whole model is known, as before it has loaded that."""
    one_row = StagePass(pass_seconds)
    curve = CostCurve(((1, one_row.seconds(1)), (MAX_TURN_ROWS, one_row.seconds(MAX_TURN_ROWS))))
    token_seconds = ahead_token_seconds(curve, USUAL_DRAFT_STEP_SECONDS if node_drafts else None)
    return Ahead(min(1.0, token_seconds / pass_seconds), client_drafts)
