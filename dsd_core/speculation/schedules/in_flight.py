"""The frames in flight: when the bottleneck will be free, and what their verdicts reveal about stages and links."""

from collections import defaultdict, deque
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass
from functools import partial
from math import inf

from dsd_core.speculation.costs import UNKNOWN_COSTS, PipelineCosts
from dsd_core.speculation.frames import ComputeTime, split_into_frames
from dsd_core.speculation.ids import LaneId, TreeTokenId
from dsd_core.speculation.lane import Lane
from dsd_core.speculation.schedules.estimates import MIN_SECONDS, Estimates
from dsd_core.speculation.schedules.policy import View

LATENESS = 0.02
"""How late verdicts may be and still be expected, as a share of the frame's service time."""


@dataclass(slots=True)
class Passage:
    """A frame's predicted passage through the bottleneck. Durations are in seconds."""

    rows: frozenset[TreeTokenId]
    """The frame's rows; for a chunked prefill, those of the last chunk."""
    sent_at: float
    service: float
    rest: float
    is_usual: bool = True
    """Whether the frame is a whole decode pass that does not overlap a prefill."""
    load: float = 0.0
    """The share of its round trip during which it is being computed; 0 once it is refuted."""
    work_before: tuple[float, float] = (0.0, 0.0)
    """The frame-seconds and drafter-seconds that had accumulated when it was sent."""
    leaves: int = 1
    start: float = 0.0


class StageQueue:
    """Models the queue at a lane's bottleneck, so that a frame can be timed to arrive just as it falls idle.

    On the client's clock, a frame sent at t to an idle lane is served until t + `service` and answered `rest` later.
    """

    def __init__(self) -> None:
        self.passages: deque[Passage] = deque()
        self.free_at = 0.0

    def send(self, passage: Passage) -> None:
        passage.start = max(passage.sent_at, self.free_at)
        self.free_at = passage.start + passage.service
        self.passages.append(passage)

    def answer(self, rows: Collection[TreeTokenId | None], now: float) -> Passage | None:
        """Remove and return the frame with these rows, if it is known. Drop earlier frames and reschedule later ones."""
        if all(passage.rows.isdisjoint(rows) for passage in self.passages):
            return None
        while (passage := self.passages.popleft()).rows.isdisjoint(rows):
            pass
        behind, self.passages, self.free_at = self.passages, deque(), now - max(0.0, passage.rest)
        for later in behind:
            self.send(later)
        return passage

    def abandon(self, now: float) -> None:
        """Note that every frame in flight is refuted. The stages drop those that they have not begun."""
        while self.passages and self.passages[-1].start > now:
            self.free_at = self.passages.pop().start
        for passage in self.passages:
            passage.load = 0.0

    @property
    def load(self) -> float:
        return sum([passage.load for passage in self.passages])

    @property
    def awaited(self) -> int:
        """The frames in flight that are not refuted."""
        return sum(passage.load > 0 for passage in self.passages)

    @property
    def first_due(self) -> float:
        """When the verdicts of the oldest of those frames are due, which may have passed."""
        return next((each.start + each.service + each.rest for each in self.passages if each.load), inf)

    def next_due(self, now: float) -> float:
        """Predict when the next verdicts arrive, but for those that are late or refuted."""
        dues = (each.start + (1 + LATENESS) * each.service + each.rest for each in self.passages if each.load)
        return min((due for due in dues if due > now), default=inf)


class InFlight:
    """Tracks frames and draft steps, and reports to `estimates` how long each frame took and what ran beside it."""

    def __init__(self, estimates: Estimates) -> None:
        self.estimates = estimates
        self.stages: defaultdict[LaneId, StageQueue] = defaultdict(StageQueue)
        self.advertised: dict[LaneId, PipelineCosts] = {}
        self.is_drafting = self.is_disturbed = False
        """Whether the drafter is at work, and whether that work is a prefill on a stage's device."""
        self.load = 0.0
        """The expected number of frames that the lane of the latest event is computing."""
        self.device_free_at = 0.0
        """When the first stage will be done with the frames sent so far, if it shares cores with the drafter."""
        self._leading: LaneId | None = None
        self._adopted = UNKNOWN_COSTS
        """The costs that the leading lane advertised when `estimates` last adopted any."""
        self._lanes: tuple[Lane, ...] = ()
        self._timings: list[Callable[[], None]] = []
        """The calls that report answered frames to `estimates`."""
        self._now = self._frame_seconds = self._draft_seconds = 0.0

    def observe(self, view: View) -> None:
        """Advance the clock, and adopt the advertised costs for the first lane, after a failover, and between requests."""
        self._advance(view.now)
        self.is_drafting = view.drafting
        if view.lanes != self._lanes and self._leading not in [lane.id for lane in view.lanes]:
            self._adopt(view, view.lanes[0].id)
        elif view.is_prompt and not view.tip_sent and self._leading is not None:
            self._adopt(view, self._leading)
        self._lanes = view.lanes

    def _adopt(self, view: View, lane: LaneId) -> None:
        costs = self.advertised.get(lane, UNKNOWN_COSTS)
        if lane != self._leading or costs != self._adopted:
            self.settle(view)
            self.estimates.adopt(costs, is_other_pipeline=self._leading not in (None, lane))
            self._leading, self._adopted = lane, costs

    def settle(self, view: View) -> None:
        """Let the estimates learn from the frames that have been answered."""
        for report in self._timings:
            report()
        self._timings.clear()
        self.estimates.target.set_depth(view.tree.tip.position)
        self.estimates.competition.set_depth(view.tree.tip.position)

    def send(self, view: View, lane: Lane, drafts: Sequence[TreeTokenId]) -> None:
        """Record that `drafts` are sent now, behind any of their ancestors that the lane lacks."""
        estimates, path, missing = self.estimates, lane.missing_path(view.tree), lane.missing_drafts(view.tree, drafts)
        rows = [token.id for token in (*path, *missing)]
        is_usual = len(path) <= 1 and not view.is_prompt and not (self.is_drafting and self.is_disturbed)
        stage = self.stages[lane.id]
        service, trip = estimates.service(len(rows)), estimates.round_trip(len(rows))
        last = frozenset(split_into_frames(rows, 1 + len(missing), view.chunk)[-1])
        load, work = estimates.target.seconds(len(rows)) / trip, (self._frame_seconds, self._draft_seconds)
        leaves = len(last.difference([token.parent for token in missing])) if is_usual else 1
        stage.send(passage := Passage(last, view.now, service, trip - service, is_usual, load, work, leaves))
        if view.asks and estimates.shares_device:
            start = max(view.now, self.device_free_at) if estimates.leads_on_cores else passage.start
            self.device_free_at = start + estimates.device_turn(len(rows))[1]
        self.load = stage.load

    def answer(self, lane: LaneId, rows: Sequence[TreeTokenId | None], time: ComputeTime, now: float) -> None:
        """Record the verdicts for these rows. A frame that lost rows on its way has no single size, and is not timed."""
        self._advance(now)
        passage = self.stages[lane].answer(rows, now)
        self.load = self.stages[lane].load
        if self.device_free_at > now:
            behind = sum(self.estimates.device_turn(len(each.rows))[1] for each in self.stages[lane].passages)
            self.device_free_at = min(self.device_free_at, now + behind)
        if passage is None or (passage.is_usual and len(rows) < len(passage.rows)):
            return
        work = self._frame_seconds, self._draft_seconds
        self._timings.append(partial(self._report, lane, passage, time, now, work))

    def _report(self, lane: LaneId, passage: Passage, time: ComputeTime, answered_at: float, work: tuple[float, float]) -> None:
        seconds = max(answered_at - passage.sent_at, MIN_SECONDS)
        frames = max(0.0, round((work[0] - passage.work_before[0]) / seconds - passage.load, ndigits=3))
        drafts = (work[1] - passage.work_before[1]) / seconds
        costs = self.advertised.get(lane, UNKNOWN_COSTS)
        time = costs.with_transfer(time, len(passage.rows) + time.sharing.other_rows, seconds)
        self.estimates.on_answered(
            len(passage.rows), seconds, time, is_usual=passage.is_usual, leaves=passage.leaves, frames=frames, drafts=drafts
        )

    def device_idle(self, lane: LaneId, now: float) -> tuple[float, float]:
        """Predict the next span of time, before the lane's last verdicts, in which the drafter's device is idle."""
        begins = ends = now
        for passage in self.stages[lane].passages:
            taken, freed = (passage.start + seconds for seconds in self.estimates.device_turn(len(passage.rows)))
            if taken > begins + self.estimates.draft_seconds / 2:
                return begins, taken
            begins, ends = max(begins, freed), passage.start + passage.service + passage.rest
        return begins, ends

    def _advance(self, now: float) -> None:
        elapsed, self._now = max(0.0, now - self._now), now
        self._frame_seconds += elapsed * self.load
        self._draft_seconds += elapsed if self.is_drafting else 0.0
