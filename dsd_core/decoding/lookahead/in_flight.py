"""The frames in flight: when the bottleneck will be free, and what their verdicts reveal about stages and links."""

from collections import defaultdict, deque
from collections.abc import Collection, Sequence
from dataclasses import dataclass
from math import inf

from dsd_core.decoding.costs import UNKNOWN_COSTS, PipelineCosts
from dsd_core.decoding.frames import ComputeTime, split_into_frames
from dsd_core.decoding.ids import LaneId, TreeTokenId
from dsd_core.decoding.lane import Lane
from dsd_core.decoding.lookahead.estimates import Estimates
from dsd_core.decoding.lookahead.policy import View

LATENESS = 0.02
"""How late verdicts may be and still be expected, as a share of the frame's service time."""


@dataclass(slots=True)
class Passage:
    """A frame's predicted passage through the bottleneck. Durations are in seconds."""

    nodes: frozenset[TreeTokenId]
    """The frame's rows; for a chunked prefill, those of the last chunk."""
    sent_at: float
    service: float
    rest: float
    is_usual: bool = True
    """Whether the frame is a decode pass that does not overlap a prefill."""
    start: float = 0.0
    is_stale: bool = False
    load: float = 0.0
    """The share of its round trip during which it is being computed."""
    work_before: tuple[float, float] = (0.0, 0.0)
    """The frame-seconds and drafter-seconds that had accumulated when it was sent."""

    @property
    def end(self) -> float:
        return self.start + self.service


class StageQueue:
    """Models the queue at a lane's bottleneck, so that a frame can be timed to arrive just as it falls idle.

    On the client's clock, a frame sent at t to an idle lane is served until t + `service` and answered `rest` later.
    """

    def __init__(self) -> None:
        self.passages: deque[Passage] = deque()
        self._free_at = 0.0
        self.sent_at = -inf  # The send time of the latest frame.

    @property
    def free_at(self) -> float:
        return self.passages[-1].end if self.passages else self._free_at

    def send(self, passage: Passage) -> None:
        passage.start = max(passage.sent_at, self.free_at)
        self.sent_at = passage.sent_at
        self.passages.append(passage)

    def answer(self, nodes: Collection[TreeTokenId | None], now: float) -> Passage | None:
        """Remove and return the frame with these rows, if it is known. Drop earlier frames and reschedule later ones."""
        if not any(passage.nodes.intersection(nodes) for passage in self.passages):
            return None
        while not (passage := self.passages.popleft()).nodes.intersection(nodes):
            pass
        self._free_at = free_at = now - max(0.0, passage.rest)
        for behind in self.passages:
            behind.start = max(behind.sent_at, free_at)
            free_at = behind.end
        return passage

    def abandon(self, now: float) -> None:
        """Mark every frame in flight as refuted. The stages drop those that they have not begun."""
        while self.passages and self.passages[-1].start > now:
            self.passages.pop()
        for passage in self.passages:
            passage.is_stale = True

    def next_due(self, now: float) -> float | None:
        """Predict when the next useful verdicts arrive, ignoring those that are already late."""
        dues = (passage.end + passage.rest + LATENESS * passage.service for passage in self.passages if not passage.is_stale)
        return min((due for due in dues if due > now), default=None)


class InFlight:
    """Tracks frames and draft steps, and reports to `estimates` how long each frame took and what ran beside it."""

    def __init__(self, estimates: Estimates) -> None:
        self.estimates = estimates
        self.stages: defaultdict[LaneId, StageQueue] = defaultdict(StageQueue)
        self.advertised: dict[LaneId, PipelineCosts] = {}
        self.is_drafting = self.is_disturbed = False
        """Whether the drafter is at work, and whether that work is a prefill on the stages' cores."""
        self._leading: LaneId | None = None
        self._now = self._frame_seconds = self._draft_seconds = 0.0

    @property
    def load(self) -> float:
        """The expected number of frames that the leading lane is computing."""
        passages = () if self._leading is None else self.stages[self._leading].passages
        return sum(passage.load for passage in passages if not passage.is_stale)

    def observe(self, view: View) -> None:
        """Advance the clock, and adopt the advertised costs on a cold start or after a failover."""
        self._advance(view.now)
        self.is_drafting = view.drafting
        if all(lane.id != self._leading for lane in view.lanes):
            if self._leading is not None or not self.estimates.target.samples:
                self.estimates.assume(self.advertised.get(view.lanes[0].id, UNKNOWN_COSTS))
            self._leading = view.lanes[0].id

    def send(self, view: View, lane: Lane, drafts: Sequence[TreeTokenId]) -> None:
        """Record that `drafts` are sent now, behind any of their ancestors that the lane lacks."""
        path, missing = lane.missing_path(view.tree), lane.missing_drafts(view.tree, drafts)
        rows = [token.id for token in (*path, *missing)]
        service = self.estimates.service(len(rows))
        rest = self.estimates.round_trip(len(rows)) - service
        is_usual = len(path) <= 1 and not view.is_prompt and not (self.is_drafting and self.is_disturbed)
        last = frozenset(split_into_frames(rows, 1 + len(missing), view.chunk)[-1])
        load = self.estimates.target.seconds(len(rows)) / (service + rest)
        work = (self._frame_seconds, self._draft_seconds)
        self.stages[lane.id].send(Passage(last, view.now, service, rest, is_usual, load=load, work_before=work))

    def answer(self, lane: LaneId, nodes: Sequence[TreeTokenId | None], time: ComputeTime, now: float) -> None:
        """Record the verdicts for these rows. A frame that lost rows on its way has no single size, and is not timed."""
        self._advance(now)
        passage = self.stages[lane].answer(nodes, now)
        if passage is None or (passage.is_usual and len(nodes) < len(passage.nodes)):
            return
        seconds = max(now - passage.sent_at, 1e-9)
        frames = max(0.0, round((self._frame_seconds - passage.work_before[0]) / seconds - passage.load, 3))
        drafts = (self._draft_seconds - passage.work_before[1]) / seconds
        time = self.advertised.get(lane, UNKNOWN_COSTS).with_transfer(time, len(passage.nodes), seconds)
        self.estimates.on_answered(len(passage.nodes), seconds, time, is_usual=passage.is_usual, frames=frames, drafts=drafts)

    def _advance(self, now: float) -> None:
        elapsed, self._now = max(0.0, now - self._now), now
        self._frame_seconds += elapsed * self.load
        self._draft_seconds += elapsed * self.is_drafting
