"""The speculation plan, as a pure function of costs and acceptance.

Pipelined speculation takes about  p max(t_d, tau) + (1 - p) L  per token, and blocking speculation with k drafts
(k t_d + L(k + 1)) (1 - p) / (1 - p^(k + 1)).  Plain decoding is k = 0.
"""

import math
from dataclasses import dataclass

from dsd_core.decoding.lookahead.cost_model import MAX_ROWS

WORTH = 1.2
"""The factor of the threshold, fitted in simulation. Doubling it costs 1 to 3 % and saves a quarter of the wasted rows."""
FIRST = 0.3
"""The threshold of a frame's first row, as a share of that of the others. One threshold for all was 5 % slower."""
MAX_DRAFT_LENGTH = 24
"""The largest k that is considered for blocking speculation."""
DRIFT = 0.1
"""The relative change of a measurement that calls for a new plan."""
TIE_TOLERANCE = 0.05
"""On shared cores: the share by which a longer run of drafts may be predicted slower and still be preferred. The prediction
takes every draft for an average one, but a run only grows long where the drafter is confident."""
MAX_HOLD_ROWS = 5
"""The longest run that a frame waits for. Where rows are cheap, the plan would leave the links idle for many draft steps."""
HOLD, HARM = 0.7, 4.0
"""On shared cores: the weights of waiting for a draft, and of the delay that a frame causes. Both optima are flat."""


@dataclass(frozen=True, slots=True)
class Measurements:
    """The inputs of a plan. Times are those of work that runs alone."""

    acceptance: float
    """p: the share of positions at which the drafter's first candidate is right, below 1."""
    draft_seconds: float
    """t_d: a draft step for one branch."""
    launch_seconds: float
    """tau0: the fixed cost of a frame at the bottleneck."""
    node_seconds: float
    """tau1: the mean cost of one more row at the bottleneck."""
    pipeline_node_seconds: float
    """The mean cost of one more row, summed over all stages."""
    round_trip_seconds: float
    """L: the round trip of a frame of one row."""
    curve: tuple[float, ...] = ()
    """The compute time of 1, 2, ... rows over all stages, up to the largest frame allowed. If empty, costs are linear."""
    stage_sharing: float = 0.0
    """How strongly the stages compete with each other for cores, from 0 to 1."""
    drafter_sharing: float = 0.0
    """How strongly the drafter competes with the stages for cores, from 0 to 1."""

    @property
    def sizes(self) -> range:
        """The row counts that a frame may have."""
        return range(1, (len(self.curve) or MAX_ROWS) + 1)

    def extra(self, rows: int) -> float:
        """Return how many seconds longer the round trip of `rows` rows is than that of one."""
        if not self.curve:
            return (rows - 1) * self.pipeline_node_seconds
        return max(self.curve[rows - 1] - self.curve[0], (rows - 1) * self.curve[0] / 128)

    def service(self, rows: int) -> float:
        """Return the seconds for which `rows` rows occupy the bottleneck."""
        return self.launch_seconds + self.node_seconds * (1 + self.extra(rows) / max(self.pipeline_node_seconds, 1e-12))

    def has_moved(self, before: "Measurements") -> bool:
        """Whether a plan made for `before` is out of date."""
        pairs = [(getattr(self, name), getattr(before, name)) for name in self.__slots__ if name.endswith("_seconds")]
        pairs += [(1 - self.acceptance, 1 - before.acceptance), (1 + self.drafter_sharing, 1 + before.drafter_sharing)]
        return self.sizes != before.sizes or any(abs(new - old) > DRIFT * abs(old) for new, old in pairs)


@dataclass(frozen=True, slots=True)
class Plan:
    """How to pipeline frames. Probabilities are those of being committed, given the tip."""

    threshold: float
    """The minimum probability of a draft that joins others in a frame or in a draft step."""
    frame_nodes: int
    """The maximum number of rows per frame."""
    floor: float = 0.0
    """The probability below which a frame delays other work on shared cores by more than it is expected to save."""
    seconds_a_token: float = 0.0
    hold: float = math.inf
    """A frame waits for a draft step whose parent has at least this probability, relative to the frame's first row."""
    hold_rows: int = 1
    """The branch length at which a frame stops waiting for more drafts."""

    @property
    def first_threshold(self) -> float:
        """The minimum probability of a frame's first row, and of a token to draft after."""
        return max(FIRST * self.threshold, self.floor)


def plan(measured: Measurements) -> Plan:
    """Plan pipelined speculation.

    A token's price comes from p and L, never from the request's own speed. That would be positive feedback: a slow request
    would value tokens more, and flood the stages that slow it down.
    """
    p, draft, row = measured.acceptance, measured.draft_seconds, max(measured.node_seconds, 1e-9)
    trip, service, extra = max(measured.round_trip_seconds, 1e-9), measured.service, measured.extra
    price = p * max(draft, row) + (1 - p) * trip
    threshold = min(max(WORTH * math.sqrt(row / price * measured.pipeline_node_seconds / trip), 0.003), 0.4)

    # Larger frames take a run of useful rows through the bottleneck sooner, but delay each verdict at the other stages.
    useful = min(40.0, 1.5 / (1 - p))
    rows = min(measured.sizes, key=lambda n: useful * service(n) / n + max(extra(n) - service(n) + service(1), extra(n) / 2))
    if measured.pipeline_node_seconds <= 1.1 * row:  # There are no other stages, so amortise the fixed cost further.
        rows = max([rows, *(n for n in measured.sizes if service(n) <= 3.001 * measured.launch_seconds)])

    # On shared cores, speculative work delays the verdict that is awaited whenever both compute at once.
    stolen = measured.stage_sharing * service(1) + measured.drafter_sharing * draft
    floor = min(HARM * stolen * service(1) / trip / max(trip - service(1), trip / 4), 0.9)

    # There a draft that joins a frame also saves the fixed cost of another pass through every stage.
    fixed = service(1) - (service(rows) - service(1)) / (rows - 1) if rows > 1 else 0.0
    hold = HOLD * draft / max(p * fixed * measured.stage_sharing, 1e-9) if draft else math.inf

    def seconds_per_token(n: int) -> float:
        """Between two rejections come a round trip, a frame of n rows per interval, and one refuted frame."""
        overlap = measured.drafter_sharing * min(service(n), n * draft)
        interval = max(service(n), n * draft) + overlap
        later = measured.stage_sharing * service(n) + overlap + interval / (1 - p**n)
        held = (n - 1) * draft + extra(n) + p**n * later if hold < 1 else math.inf
        return (1 - p) * (trip + min(held, p * (extra(n) + later)))

    seconds, best = min((seconds_per_token(n), n) for n in range(1, rows + 1))
    if hold < 1:  # Beyond the longest good run, only branches that cost little may join.
        best = max(n for n in range(1, rows + 1) if seconds_per_token(n) <= (1 + TIE_TOLERANCE) * seconds)
        rows = max(n for n in measured.sizes if service(n) <= 1.25 * service(best))
    return Plan(max(threshold, floor * row / max(service(1), row)), rows, floor, seconds, hold, min(best, MAX_HOLD_ROWS))


@dataclass(frozen=True, slots=True)
class BestBlocking:
    """The best draft length for blocking speculation; 0 is plain decoding."""

    lookahead: int
    seconds_a_token: float
    least: float
    """The joint probability that a run of drafts needs for one more draft to pay."""


def best_blocking(measured: Measurements) -> BestBlocking:
    """Find the draft length with the least time per token. All are tried, since a cost curve may have steps."""
    p, draft = measured.acceptance, measured.draft_seconds
    seconds, k = min(
        ((k * draft + measured.round_trip_seconds + measured.extra(k + 1)) * (1 - p) / (1 - p ** (k + 1)), k)
        for k in range(min(len(measured.sizes), MAX_DRAFT_LENGTH + 1))
    )
    cost = draft + measured.extra(max(k, 1) + 1) / max(k, 1)
    return BestBlocking(k, seconds, least=min(cost / max(p * seconds, 1e-9), 1.0))
