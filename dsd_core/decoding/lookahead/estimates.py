"""What a session has measured of its drafter, its stages, its network and its text. Everything old fades."""

import math
from collections import deque
from collections.abc import Sequence
from copy import deepcopy
from dataclasses import dataclass, field, replace

from dsd_core.decoding.frames import ComputeTime
from dsd_core.decoding.ids import TokenId
from dsd_core.decoding.lookahead.contention import Contention
from dsd_core.decoding.lookahead.line_fit import LineFit
from dsd_core.decoding.lookahead.plan import Measurements
from dsd_core.decoding.lookahead.reliability import Reliability
from dsd_core.decoding.tree import TreeNode

_GROWTH = 0.1
"""The share of one node's time that each further node adds to a frame, or each further branch to a draft step. It is assumed
until different sizes have been measured."""
_LEAST = 1 / 64
"""The least that a node more adds to a stage's time, as a share of that for one. What is measured as less is noise."""
FIRST_FRAMES = 4
"""Frames that leave in a round trip until one has been answered: what a prompt took says little of a frame of drafts."""
ENOUGH_FRAMES = 8
"""Frames of drafts after which the cost of a node is believed."""
FEW_ROWS = 4.0
"""The highest cost of a node in a small frame, as a multiple of a prompt's. In llama.cpp on two cores the second takes 13
ms, and each of a hundred takes 4."""
CARRIED = 30.0
"""Tokens that lose time to a frame that is sent, where frames lose to each other. Fitted on the embedded pair, four stages on
two cores: from 20 to 40 the speed is much the same."""
DRAFTED = 0.5
"""Tokens that are drafted later for a frame, where it keeps the drafter, as a share of the drafts that come true in a row.
Fitted on `python -m benchmarks own_machines`: five to fifteen drafts do as well at 10 ms, and thirty are worse at 50."""
LEAST_SERVICE_SECONDS = 0.001
"""The least seconds of a frame at a stage. One that claims to be faster would get a frame for every draft."""
_CROWDING_WEIGHT = 1 / 16
"""The weight of the latest frame in averages over frames."""
_MOST_CROWDED = 8.0
"""The longest wait of a frame that counts, in times at the slowest stage. A longer one is a pause."""


class LowQuantile:
    """What takes so many seconds when nothing is in its way. Whatever is only adds: so the lower quartile of the latest 64."""

    def __init__(self) -> None:
        self._latest: deque[float] = deque(maxlen=64)
        self.seconds = 0.0

    def add(self, seconds: float) -> None:
        self._latest.append(max(0.0, seconds))
        self.seconds = sorted(self._latest)[len(self._latest) // 4]


@dataclass(slots=True)
class Estimates:
    """Told what happened; asked for `measurements` once `known`."""

    sharing: Contention | None = None
    """Of frames, over all stages, as if of one node; where stages are known to compute on the drafter's machine."""
    drafting: Contention | None = None
    """Of draft steps, as if of one branch; where the drafter shares a process with what sends and hears frames."""
    reliability: Reliability = field(default_factory=Reliability)
    undrafted: int = 0
    """Tokens since the last draft."""
    known: bool = False
    """A frame has been answered."""
    _draft: LineFit = field(default_factory=lambda: LineFit(scatter=8.0))
    """A draft step, by its branches."""
    _quiet_draft: LowQuantile = field(default_factory=LowQuantile)
    """The same for one branch, when nothing else asks for the drafter's machine."""
    _has_drafted_alone: bool = False
    """While no frame was under way: then that alone is quiet."""
    _slowest: LineFit = field(default_factory=lambda: LineFit(scatter=8.0))
    """A frame at the slowest stage, by its nodes."""
    _compute: LineFit = field(default_factory=lambda: LineFit(scatter=8.0))
    """The same over all stages."""
    _transit: LowQuantile = field(default_factory=LowQuantile)
    """What a frame spends outside of computing, on links."""
    _crowding: float = 0.0
    """How many services of the slowest stage a frame waits for others, on average: what stages say of their own computing
    leaves out the machine that they share, and all that handles a frame beside."""
    _drafts_a_frame: float = 0.0
    """Draft steps from one frame's verdicts to the next's, on average."""
    _new_drafts: int = 0
    """Draft steps since the last verdicts."""

    @property
    def drafting_known(self) -> bool:
        """A draft step has been timed."""
        return self._draft.weight > 0

    @property
    def acceptance(self) -> float:
        """p: the share of positions at which the drafter's first candidate is right, below 1."""
        return self.reliability.acceptance

    @property
    def branch_share(self) -> float:
        """What a branch more adds to a draft step, as a share of a step for one."""
        step = self._draft.at(1)
        return self._draft.slope / step if step > 0 else _GROWTH

    def service(self, nodes: int) -> float:
        """Seconds of a frame at the slowest stage, others that crowd it included; a careful guess before one was answered."""
        seconds = max(self._slowest.at(nodes) * (1 + self._crowding), LEAST_SERVICE_SECONDS)
        return seconds if self._slowest.weight else max(seconds, self.round_trip(1) / FIRST_FRAMES)

    @property
    def frames_share(self) -> bool:
        """Frames lose time to each other."""
        return self.sharing is not None and self.sharing.lost > 0

    @property
    def toll(self) -> float:
        """What a frame takes from others: their tokens, times the seconds by which these come later."""
        toll = CARRIED * self.sharing.lost if self.sharing is not None else 0.0
        if self.drafting is not None:
            in_a_row = self.acceptance / (1 - self.acceptance)
            toll += DRAFTED * in_a_row * self._drafts_a_frame * self.drafting.lost
        return toll

    def round_trip(self, nodes: int) -> float:
        """Seconds of a frame that meets no other."""
        return self._transit.seconds + self._compute.at(nodes)

    @property
    def careful_node_seconds(self) -> float:
        """What a node more adds to a round trip, rather too much than too little: a few may each take several times what
        one of a prompt does. Until enough frames have told, it is taken for that."""
        most = min(FEW_ROWS * self._compute.steepest, self._compute.at(1))
        measured = self._compute.slope_within(FEW_ROWS) if self._compute.weight >= ENOUGH_FRAMES else most
        return max(self.measurements().pipeline_node_seconds, min(measured, most))

    @property
    def draft_seconds(self) -> float:
        """Of a step for one branch."""
        return self._draft.at(1)

    def measurements(self) -> Measurements:
        return self._measured(self.draft_seconds)

    def one_at_a_time(self) -> Measurements:
        """What may be expected where drafter and stages take turns, and so never share a machine at the same moment."""
        return self._measured(min(self._quiet_draft.seconds or math.inf, self.draft_seconds))

    def _measured(self, draft_seconds: float) -> Measurements:
        slowest, together = self._slowest.at(1), self._compute.at(1)
        node = max(self._slowest.slope, _LEAST * slowest)
        return Measurements(
            acceptance=self.acceptance,
            draft_seconds=draft_seconds,
            launch_seconds=max(0.0, slowest - node),
            node_seconds=node,
            pipeline_node_seconds=max(self._compute.slope, _LEAST * together, node),
            round_trip_seconds=self.round_trip(1),
        )

    def without_drafts(self) -> "Estimates":
        """What is known of machines and links alone, for somebody else's text. Apart from this from now on."""
        new = Estimates()
        return replace(
            deepcopy(self),
            reliability=new.reliability,
            undrafted=new.undrafted,
            _drafts_a_frame=new._drafts_a_frame,
            _new_drafts=new._new_drafts,
        )

    def on_drafted(self, branches: int, seconds: float, *, alone: bool = False) -> None:
        """A draft step took so long; `alone`, while the stages waited for it."""
        self.undrafted = 0
        if not self._draft.weight:
            self._draft.assume(branches, seconds, _GROWTH)
        self._draft.add(branches, seconds)
        if alone and not self._has_drafted_alone:
            self._has_drafted_alone, self._quiet_draft = True, LowQuantile()
        of_one = seconds * self._draft.at(1) / self._draft.at(branches) if self._draft.at(branches) > 0 else seconds
        if alone == self._has_drafted_alone:
            self._quiet_draft.add(of_one)
        if not alone and self.drafting is not None:
            self._new_drafts += 1
            self.drafting.add(of_one)

    def on_answered(self, nodes: int, seconds: float, time: ComputeTime, *, is_usual: bool) -> None:
        """Verdicts for so many nodes of a frame came `seconds` after it was sent.

        A prompt's frame is not usual: of another size, and the first of all, when nothing is warm. It gives a first guess, and
        bounds what a node costs: small frames in a busy moment, all of much the same size, can say anything about that.
        """
        fits = (self._slowest, time.slowest), (self._compute, time.total)
        for fit, spent in fits:
            fit.bound(nodes, spent)
        if not is_usual and self.known:
            return
        self.known = True
        self._transit.add(seconds - time.total)
        if is_usual and time.slowest > 0:
            waited = (seconds - time.total - self._transit.seconds) / time.slowest
            self._crowding += _CROWDING_WEIGHT * (min(max(waited, 0.0), _MOST_CROWDED) - self._crowding)
        for fit, spent in fits:
            if not fit.weight:
                fit.assume(nodes, spent, _GROWTH)
            if is_usual:
                fit.add(nodes, spent)
        self._drafts_a_frame += _CROWDING_WEIGHT * (self._new_drafts - self._drafts_a_frame)
        self._new_drafts = 0
        if is_usual and self.sharing is not None:
            self.sharing.add(time.total - self._compute.slope * (nodes - 1))

    def on_judged(self, candidates: Sequence[TreeNode], choice: TokenId) -> None:
        """The target has chosen where these had been drafted."""
        self.reliability.on_judged(candidates, choice)


Undisturbed = LowQuantile  # by the names of the first release
