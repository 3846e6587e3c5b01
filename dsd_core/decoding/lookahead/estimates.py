"""A client's running estimates of pipeline costs, drafter costs and the acceptance rate. Old measurements decay."""

from collections import deque
from collections.abc import Sequence
from copy import deepcopy
from dataclasses import dataclass, field, replace
from statistics import median

from dsd_core.decoding.costs import UNKNOWN_COSTS, PipelineCosts
from dsd_core.decoding.frames import ComputeTime
from dsd_core.decoding.ids import TokenId
from dsd_core.decoding.lookahead.contention import Contention
from dsd_core.decoding.lookahead.cost_model import CostModel
from dsd_core.decoding.lookahead.plan import Measurements
from dsd_core.decoding.lookahead.reliability import MAX_CONFIDENCE, Reliability
from dsd_core.decoding.tree import TreeToken

ROW_SHARE, BRANCH_SHARE = 0.2, 0.1
"""The assumed relative cost of one more row in a pass without an advertised curve, and of one more branch in a draft step."""
DRAFT_SHARE = 0.1
"""The assumed size of a drafter whose model is unknown, as a share of the target's."""
MIN_STEP_SHARE = 0.2
"""The least assumed time of a draft step, as a share of the target's pass. Fixed costs dominate the step of a small model."""
FIRST_FRAMES = 4
"""The most frames per round trip while nothing but a prefill has been timed."""
CARRIED, DRAFTED = 1.0, 0.5
"""The share of a run of accepted drafts that a frame delays by competing with other frames, and with the drafter."""
MIN_SERVICE_SECONDS = 0.001
"""The shortest interval between frames. A stage that claims to be faster would get a frame for every draft."""
MIN_SHARING = 0.3
"""The contention exponent from which processes count as sharing cores."""
FAST_STEP_SECONDS, FIRST_STEPS, STEP_STRIDE = 0.012, 16, 8
"""After the first steps of a drafter, only every eighth step that is so fast updates its cost model. An update delays the next
step by about 0.3 ms."""
SMOOTHING = 1 / 16
MAX_QUEUEING = 8.0
"""The longest wait, in passes of the slowest stage, that counts as queueing rather than as a pause."""


class LowQuantile:
    """The lower quartile of the latest 64 durations, which estimates the undisturbed one: interference only adds time."""

    def __init__(self) -> None:
        self._latest: deque[float] = deque(maxlen=64)
        self.seconds = 0.0

    def add(self, seconds: float) -> None:
        self._latest.append(max(0.0, seconds))
        self.seconds = sorted(self._latest)[len(self._latest) // 4]


@dataclass(slots=True)
class Estimates:
    """Collects timings and acceptance, and provides `measurements` once `known`."""

    sharing: Contention | None = None
    """If given, stages and drafter are expected to share cores, whatever the pipeline advertises."""
    drafting: Contention | None = None
    """Tracks the draft steps of a drafter in the client's process, which competes with frames for the interpreter."""
    reliability: Reliability = field(default_factory=Reliability)
    undrafted: int = 0
    """Tokens committed since the last draft step."""
    known: bool = False
    """Costs have been advertised, or a frame has been answered."""
    target: CostModel = field(default_factory=lambda: CostModel(lambda rows: 1e-6))
    """A frame's compute time, summed over all stages."""
    drafter: CostModel = field(default_factory=lambda: CostModel(lambda rows: 1e-3 * (1 + BRANCH_SHARE * (rows - 1))))
    """A draft step's time, by its number of branches."""
    draft_share: float = DRAFT_SHARE
    """The drafter's size relative to the target's. It predicts the drafter's prefill, and its steps until one is measured."""
    _costs: PipelineCosts = UNKNOWN_COSTS
    _slowest_shares: deque[float] = field(default_factory=lambda: deque([1.0], maxlen=5))
    """The slowest stage's share of the compute time of the latest frames."""
    _network: LowQuantile = field(default_factory=LowQuantile)
    _queueing: float = 0.0
    """A frame's mean wait, in passes of the slowest stage. It covers work that the stages leave out of their own times."""
    _drafts_per_frame: float = 0.0
    _new_drafts: int = 0
    _skipped_steps: int = 0

    def assume(self, costs: PipelineCosts) -> None:
        """Start over from what a pipeline advertises. A stage without a curve counts as the average of the others."""
        self._costs, curves = costs, [curve for curve in costs.stages if curve is not None]
        if curves:
            scale = len(costs.stages) / len(curves)
            self.target = CostModel(
                lambda rows: scale * sum(curve.seconds(rows) for curve in curves) + costs.transfer_seconds(rows),
                advertised=True,
                shared=self._shared,
            )
            self._slowest_shares = deque([max(curve.seconds(1) for curve in curves) / self.target.seconds(1)], maxlen=5)
            self._network, self.known = LowQuantile(), costs.network_seconds is not None
            self._network.seconds = costs.network_seconds or 0.0
        elif not self.known:
            self.target = CostModel(self.target.seconds, shared=self._shared)

    @property
    def _shared(self) -> tuple[bool, bool]:
        return (True, True) if self.sharing else (self._costs.stages_share_cores, self._costs.drafter_shares_cores)

    @property
    def drafting_known(self) -> bool:
        return self.drafter.samples > 0

    @property
    def acceptance(self) -> float:
        return self.reliability.acceptance

    @property
    def draft_seconds(self) -> float:
        """The time of a draft step for one branch; 0 until one is measured."""
        return self.drafter.seconds(1) if self.drafting_known else 0.0

    @property
    def _assumed_draft_seconds(self) -> float:
        """The time of a draft step before one is measured."""
        return max(self.draft_share, MIN_STEP_SHARE) * self.target.seconds(1)

    @property
    def branch_share(self) -> float:
        """The cost of one more branch in a draft step, relative to a step with one branch."""
        return max(0.0, self.drafter.seconds(3) / self.drafter.seconds(1) - 1) / 2

    @property
    def drafter_sharing(self) -> float:
        """How strongly drafter and stages compete for cores, from 0 to 1. Stages beside it are evidence too."""
        return max(self.target.exponents[1], self.target.exponents[0] * self._shared[1])

    @property
    def _bottleneck_share(self) -> float:
        """The bottleneck is the slowest stage on separate machines, and all stages together on shared cores."""
        return float(median(self._slowest_shares) ** (1 - self.target.exponents[0]))

    def service(self, nodes: int) -> float:
        """Predict the seconds for which a frame of so many rows occupies the bottleneck."""
        seconds = max(self._bottleneck_share * self.target.seconds(nodes) * (1 + self._queueing), MIN_SERVICE_SECONDS)
        return seconds if self.target.samples or any(self._costs.stages) else max(seconds, self.round_trip(1) / FIRST_FRAMES)

    def round_trip(self, nodes: int) -> float:
        """Predict the seconds until the verdicts of a frame of so many rows arrive, if it meets no other frame."""
        return self._network.seconds + self.target.seconds(nodes)

    @property
    def toll(self) -> float:
        """The delay that one more frame causes, whatever its size, in token-seconds."""
        fixed = max(0.0, 4 * self.target.seconds(1) - self.target.seconds(4)) / 3
        delay = CARRIED * fixed * (self._bottleneck_share - median(self._slowest_shares))
        if self.drafting is not None:
            delay += DRAFTED * self._drafts_per_frame * self.drafting.lost
        return delay * self.acceptance / (1 - self.acceptance)

    def measurements(self, *, has_drafter: bool = True) -> Measurements:
        curve, share = self.target.curve[: self.target.max_rows], self._bottleneck_share
        rows = max(2, len(curve) // 2)
        row = max((curve[rows - 1] - curve[0]) / (rows - 1), curve[0] / 64)  # Anything cheaper is noise.
        return Measurements(
            acceptance=self.acceptance,
            draft_seconds=(self.draft_seconds or self._assumed_draft_seconds) if has_drafter else 0.0,
            launch_seconds=share * (curve[0] - row),
            node_seconds=share * row,
            pipeline_node_seconds=row,
            round_trip_seconds=self.round_trip(1),
            curve=curve,
            stage_sharing=self.target.exponents[0],
            drafter_sharing=self.drafter_sharing,
        )

    one_at_a_time = measurements

    def optimistic_measurements(self, margin: float) -> Measurements:
        """Return `measurements` for an acceptance rate that is higher by `margin`."""
        return replace(self.measurements(), acceptance=min(self.acceptance + margin, MAX_CONFIDENCE))

    def without_drafts(self) -> "Estimates":
        """Copy what is known about machines and links for another caller, without anything that depends on the text."""
        return replace(deepcopy(self), reliability=Reliability(), undrafted=0, _drafts_per_frame=0.0, _new_drafts=0)

    def on_drafted(self, branches: int, seconds: float, *, alone: bool = False) -> None:
        """Record a draft step, which ran `alone` if no frame was in flight."""
        self.undrafted = 0
        if not alone and self.drafting is not None:
            self._new_drafts += 1
            self.drafting.add(seconds * self.drafter.seconds(1) / self.drafter.seconds(branches))
        if not alone and self.drafter_sharing >= MIN_SHARING:  # It may have waited for a pass, so this is an upper bound.
            limit = 1.05 * self.drafter.seconds(branches) if self.drafting_known else self._assumed_draft_seconds
            seconds = min(seconds, limit)
        is_routine = seconds < FAST_STEP_SECONDS and self.drafter.samples >= FIRST_STEPS
        self._skipped_steps = (self._skipped_steps + 1) % STEP_STRIDE if is_routine else 0
        if not self._skipped_steps:
            self.drafter.add(branches, seconds)

    def on_answered(
        self, nodes: int, seconds: float, time: ComputeTime, *, is_usual: bool, frames: float = 0.0, drafts: float = 0.0
    ) -> None:
        """Record a frame of so many rows with a round trip of `seconds`, during which on average so many other `frames` and
        `drafts` were being computed. A prefill is not usual: it uses other kernels, and serves only as a first guess."""
        total = max(time.total, 1e-6)
        share = min(max(time.slowest / total, 0.01), 1.0)
        if not self.known:
            self.known, self._network.seconds = True, max(0.0, seconds - total)
            if not any(self._costs.stages):
                one = total / (1 + ROW_SHARE * (nodes - 1))
                self.target = CostModel(lambda rows: one * (1 + ROW_SHARE * (rows - 1)), shared=self._shared)
                self._slowest_shares[0] = share
        if not is_usual:
            return
        self._network.add(seconds - total)
        self._slowest_shares.append(share)
        self.target.add(nodes, total, frames * (1 - median(self._slowest_shares)), drafts)  # Only other stages compete.
        waited = (seconds - total - self._network.seconds) / self.target.seconds(nodes) / self._bottleneck_share
        self._queueing += SMOOTHING * (min(max(waited, 0.0), MAX_QUEUEING) - self._queueing)
        self._drafts_per_frame += SMOOTHING * (self._new_drafts - self._drafts_per_frame)
        self._new_drafts = 0

    def on_judged(self, candidates: Sequence[TreeToken], choice: TokenId) -> None:
        self.reliability.on_judged(candidates, choice)
