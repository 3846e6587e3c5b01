"""Cost curves: how long a forward pass takes, by its number of rows. Nodes advertise them, and clients plan with them."""

from bisect import bisect_left
from dataclasses import dataclass, replace
from itertools import pairwise

from dsd_core.speculation.frames import ComputeTime

MAX_POINTS, MAX_PASS_SECONDS = 32, 3600.0
"""The limits of a valid curve, far beyond what a node measures."""
CLEAR_CHANGE = 1.5
"""The ratio from which two advertised times differ clearly. A node's curve moves by less with its load and its contexts."""
CLEAR_LEAD = 1.15
"""The ratio from which one stage is clearly slower than another."""
COMPARED_ROWS = (1, 2, 4, 8, 16)


@dataclass(frozen=True, slots=True)
class CostCurve:
    """The measured cost of a decode pass through one stage. It need not be linear: kernels change with the row count."""

    points: tuple[tuple[int, float], ...]
    """(rows, seconds), with rows increasing from 1."""

    def __post_init__(self) -> None:
        rows = [count for count, _ in self.points]
        if not 0 < len(rows) <= MAX_POINTS or rows[0] != 1 or any(left >= right for left, right in pairwise(rows)):
            raise ValueError(f"a cost curve needs 1 to {MAX_POINTS} points whose row counts increase from 1")
        if not all(0 < seconds <= MAX_PASS_SECONDS for _, seconds in self.points):
            raise ValueError(f"every pass of a cost curve must take more than 0 and at most {MAX_PASS_SECONDS:g} seconds")

    def seconds(self, rows: int) -> float:
        """Interpolate the cost of a pass. Beyond the last point, continue the line from the first point through it."""
        if len(self.points) == 1:
            return rows * self.points[0][1]
        above = max(1, bisect_left(self.points, (rows, 0.0)))
        if above == len(self.points):
            (_, first), (last_rows, last) = self.points[0], self.points[-1]
            return last + (rows - last_rows) * max(0.0, last - first) / (last_rows - 1)
        (low_rows, low), (high_rows, high) = self.points[above - 1 : above + 1]
        return low + (rows - low_rows) * (high - low) / (high_rows - low_rows)


@dataclass(frozen=True, slots=True)
class PipelineCosts:
    """The costs of a pipeline as known before the first frame is sent. They are a prior, which measurements correct."""

    stages: tuple[CostCurve | None, ...] = ()
    """One curve per stage, in order; None for a stage that advertises none."""
    network_seconds: float | None = None
    """The sum of the one-way delays of all hops, from the client back to the client; None if unknown."""
    stages_share_cores: bool = False
    """Two or more stages run on one machine."""
    prefers_chains: bool = False
    """A stage has recurrent layers, so every further branch of a draft tree costs it a whole pass."""
    has_head: bool = False
    """The last stage has a draft head, which the session may use."""
    link_row_seconds: tuple[float, ...] = ()
    """The time to transmit one row, for each link between stages that was measured to be slow."""
    tapped_link_row_seconds: tuple[float, ...] = ()
    """The links' times per row while the head is in use, so that rows include their tapped hidden states."""
    head_drafts_blocks: bool = False
    """The head drafts all its steps in one pass, so their number costs it nothing."""
    drafter_stage: int | None = None
    """The index of the stage whose GPU or cores the draft model shares, if any. They are idle while other machines compute."""
    on_gpus: bool = False
    """A stage computes on a GPU, which may replay the graph of passes of equal size."""
    drafter_on_cpu: bool = False
    """The draft model computes on a CPU. That goes without saying unless a stage is `on_gpus`."""
    rollback_rows: int = 0
    """The most drafts after a frame's first row that every stage takes back without a replay, if it `prefers_chains`."""
    decodes_ahead: bool = False
    """One node has the whole model, and can decode without waiting for the client."""
    node_draft_seconds: float | None = None
    """A step of the draft model of a node that `decodes_ahead`, or None if it has none."""

    @property
    def drafts_on_gpu(self) -> bool:
        """Whether the device that the draft model may share with a stage is a GPU."""
        return self.on_gpus and not self.drafter_on_cpu

    @property
    def tap_seconds(self) -> float:
        """The transfer time that taps add to each row, over all links."""
        return max(0.0, sum(self.tapped_link_row_seconds) - sum(self.link_row_seconds))

    def transfer_seconds(self, rows: int) -> float:
        """Predict the time that a frame spends being transmitted, over all links and without their latency."""
        return rows * sum(self.link_row_seconds)

    def differs_from(self, other: "PipelineCosts") -> bool:
        """Return whether the devices are of another kind, or a stage's pass or a round trip takes clearly another time."""
        if self._without_times() != other._without_times() or self._has_other_bottleneck(other):
            return True
        pairs = zip(self._compared_seconds(), other._compared_seconds(), strict=True)
        return any(max(pair) > CLEAR_CHANGE * min(pair) for pair in pairs)

    def _has_other_bottleneck(self, other: "PipelineCosts") -> bool:
        """Return whether the stage on the drafter's cores was the slowest in `other`, and is clearly not any more.

        Verdicts do not say which stage was the slowest. Taking it for that one, a plan would find no time to draft.
        """
        if self.drafter_stage is None or self.drafts_on_gpu or not (self.stages and all(self.stages)):
            return False
        now, before = ([curve.seconds(1) for curve in costs.stages if curve] for costs in (self, other))
        return before[self.drafter_stage] == max(before) and CLEAR_LEAD * now[self.drafter_stage] < max(now)

    def _without_times(self) -> tuple[object, ...]:
        has_curves = [curve is not None for curve in self.stages]
        without_links = replace(self, network_seconds=None, link_row_seconds=(), tapped_link_row_seconds=())
        return has_curves, replace(without_links, stages=(), node_draft_seconds=None)

    def _compared_seconds(self) -> list[float]:
        """Return each stage's pass and the round trip, for frames of several sizes."""
        seconds: list[float] = []
        for rows in COMPARED_ROWS if any(self.stages) else ():
            passes = [curve.seconds(rows) for curve in self.stages if curve]
            seconds += [*passes, sum(passes) + self.transfer_seconds(rows) + (self.network_seconds or 0.0)]
        return seconds

    def with_transfer(self, time: ComputeTime, rows: int, round_trip: float) -> ComputeTime:
        """Count slow links as stages of a frame's `time`: like a stage, a link is busy for longer with every row.

        The links take what their senders report or what was advertised, whichever is longer, so that a link which slows down
        is not mistaken for latency. They get no more than the measured `round_trip` leaves, which corrects an underestimated
        bandwidth.
        """
        advertised = self.transfer_seconds(rows), rows * max(self.link_row_seconds, default=0.0)
        total, slowest = max(advertised, (time.transfer, time.slowest_transfer))
        if not total:
            return time
        transfer = min(total, max(0.0, round_trip - time.total - (self.network_seconds or 0.0)))
        slowest = max(time.slowest, slowest * transfer / total)
        return ComputeTime(time.total + transfer, slowest, time.other_sessions, sharing=time.sharing, lateness=time.lateness)


UNKNOWN_COSTS = PipelineCosts()
