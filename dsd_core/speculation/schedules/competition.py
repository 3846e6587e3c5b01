"""Tells from the stages' own pass times whether frames in flight compete for a host that nobody has reported.

On separate hosts a pass takes as long beside other frames as alone. The cost model learns this too, but as an exponent that
takes dozens of passes. Meanwhile it mistakes the competition for the price of a round, by which `guard.py` judges. Here two
frames are enough. Until they have arrived, few frames are in flight, as in TCP's slow start.

Times are kept as multiples of the advertised ones, beside other frames and alone. So a false curve or a slowed stage looks like
competition only until three frames have travelled alone. In a long context, whose price no stage advertises, only frames that
have travelled alone at about that depth are compared with.
"""

from collections import deque
from dataclasses import dataclass, field

from dsd_core.speculation.costs import UNKNOWN_COSTS, PipelineCosts
from dsd_core.speculation.schedules.guard import MAX_FALLBACK_TOKENS
from dsd_core.speculation.schedules.retry import MIN_PAUSE_TOKENS, Retry

MIN_OVERLAP = 0.2
"""A frame has travelled beside others if on average so many of them were being computed."""
COMPETING, TOLERATED_EXPONENT = 1.2, 0.5
"""Frames compete if n of them at once each take COMPETING * n^TOLERATED_EXPONENT times as long as one alone. The exponent is 1
on one processor, and with less than half of that, pipelining still gains. New graphs add only a tenth."""
MIN_FRAMES, FRAMES = 2, 3
"""The fewest and the most frames of which the fastest counts. Competition slows all of them, and a straggler only one."""
SLOW_START_LOAD = 0.5
"""The frames that a shared host can be computing on average. It also has to receive them, and perhaps to draft."""
PROMPT_FRAMES = 5
"""The frames that slow start always allows, with the prompt. Those behind it mostly wait, and then bring the evidence."""
SHALLOW_TOKENS = 2048
"""Shorter contexts count as this one, in which the advertised times hold. Times compare until it has doubled or halved."""


@dataclass(slots=True)
class Competition:
    """The evidence for one pipeline, which advertises `costs`."""

    costs: PipelineCosts = UNKNOWN_COSTS
    is_seen: bool = False
    """Whether frames compete. Streaming then decodes in rounds."""
    _beside: deque[float] = field(default_factory=lambda: deque(maxlen=FRAMES))
    _alone: deque[float] = field(default_factory=lambda: deque([1.0], maxlen=FRAMES))
    _depth: int = SHALLOW_TOKENS
    """The context at which those times were taken, in tokens."""
    _is_checked: bool = False
    _retry: Retry = field(default_factory=lambda: Retry(MIN_PAUSE_TOKENS, MAX_FALLBACK_TOKENS, MIN_PAUSE_TOKENS))

    def set_depth(self, tokens: int) -> None:
        """Forget the times of a context that was much longer or shorter. The finding stands until new ones are taken."""
        depth = max(tokens, SHALLOW_TOKENS)
        if self._depth / 2 < depth < 2 * self._depth:
            return
        self._depth = depth
        self._beside.clear()
        self._alone = deque([1.0] if depth == SHALLOW_TOKENS else [], maxlen=FRAMES)

    def holds_back(self, frames: int, load: float, *, is_prompt: bool) -> bool:
        """Return whether slow start stops a frame. Of the `frames` in flight, `load` are being computed on average."""
        if len(self._beside) >= MIN_FRAMES or not self._alone or not self._can_tell:
            return False
        return load >= SLOW_START_LOAD and frames >= (PROMPT_FRAMES if is_prompt else MIN_FRAMES)

    def add(self, rows: int, seconds: float, frames: float, drafts: float) -> None:
        """Record the passes of a frame, beside which on average so many other `frames` and `drafts` were being computed."""
        if not self._can_tell:
            return
        if frames >= MIN_OVERLAP:
            stretch = seconds / self._advertised_seconds(rows, drafts)
            self._beside.append(stretch / (1 + frames) ** TOLERATED_EXPONENT)
        elif not frames and (not drafts or self.costs.drafter_stage is not None):  # Idle drafting overlaps every round.
            self._alone.append(seconds / self._advertised_seconds(rows, drafts=0.0))
        if len(self._beside) < MIN_FRAMES or not self._alone:
            return
        # One fast frame must not end it: the first round after a change of schedule meets the last frames in flight.
        beside = max(self._beside[-1], self._beside[-2]) if self.is_seen else min(self._beside)
        self.is_seen = beside > COMPETING * min(self._alone)

    def on_committed(self) -> None:
        """Forget the evidence after a pause that doubles, since rounds would never show that the competition has ended."""
        if not self.is_seen:
            return
        self._retry.on_committed()
        if self._retry.is_over:
            self._try_again()

    def begin_request(self) -> None:
        """Let the next request check the first finding, which may have come from a passing disturbance."""
        if self.is_seen and not self._is_checked:
            self._is_checked = True
            self._try_again()

    def _try_again(self) -> None:
        """Keep one frame's evidence, so that the next frame decides."""
        self._retry.back_off()
        self._beside = deque(sorted(self._beside)[-1:], maxlen=FRAMES)
        self.is_seen = False

    @property
    def _can_tell(self) -> bool:
        """The plan allows for sharing that is reported. A hybrid's passes take longer in flight anyway, since it replays."""
        costs = self.costs
        return len(costs.stages) > 1 and all(costs.stages) and not (costs.stages_share_cores or costs.prefers_chains)

    def _advertised_seconds(self, rows: int, drafts: float) -> float:
        """Return the time of a frame's passes, of which the one on the drafter's device is slowed by its `drafts`."""
        passes = [curve.seconds(rows) for curve in self.costs.stages if curve]
        slowed = 0.0 if self.costs.drafter_stage is None else drafts * passes[self.costs.drafter_stage]
        return sum(passes) + slowed + self.costs.transfer_seconds(rows)
