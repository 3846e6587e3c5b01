"""A client's running estimates of pipeline costs, drafter costs and the acceptance rate. Old measurements decay."""

from collections import deque
from collections.abc import Sequence
from copy import deepcopy
from dataclasses import dataclass, field, replace
from math import ceil
from statistics import fmean

from dsd_core.speculation.costs import UNKNOWN_COSTS, PipelineCosts
from dsd_core.speculation.frames import UNSHARED, ComputeTime, Lateness, Sharing
from dsd_core.speculation.ids import TokenId
from dsd_core.speculation.schedules.competition import Competition
from dsd_core.speculation.schedules.cost_model import FIRST_ROWS, CostModel
from dsd_core.speculation.schedules.frame_size import FrameSize
from dsd_core.speculation.schedules.plan import Measurements
from dsd_core.speculation.schedules.reliability import MAX_CONFIDENCE, PRIOR_ACCEPTANCE, Reliability
from dsd_core.speculation.schedules.retry import Retry
from dsd_core.speculation.tree import TreeToken

ROW_SHARE, BRANCH_SHARE = 0.2, 0.1
"""The assumed relative cost of one more row in a pass without an advertised curve, and of one more branch in a draft step."""
DRAFT_SHARE = 0.1
"""The assumed size of a drafter whose model is unknown, as a share of the target's."""
MIN_STEP_SHARE = 0.2
"""The least assumed time of a draft step, as a share of the target's pass. Fixed costs dominate the step of a small model."""
MIN_SECONDS = 1e-6
"""The resolution of the times that stages report. Shorter ones count as this, so that ratios of times are finite."""
MIN_SERVICE_SECONDS = 0.001
"""The shortest interval between frames. A stage that claims to be faster would get a frame for every draft."""
MIN_SHARING = 0.3
"""The contention exponent from which processes count as sharing cores."""
HOP_SECONDS = 0.001
"""The CPU time in which a stage receives and forwards a frame. It looks like latency, but on shared cores cannot be hidden."""
GRAPH_BUILD_SECONDS = 0.0015
"""The host time in which a hybrid's stage is assumed to build a graph, until that is measured."""
LATE_SHARE = 0.5
"""The share of a round's host time that late inputs save, as on the test bed. The client cannot time it by a round trip:
it sends such a frame when the first pass has begun, so the host would seem to cost nothing, and few drafts to be best."""
MAX_OTHER_SESSIONS = 32
"""The most waiting sessions that count, so that a false report is soon forgotten."""
SMOOTHING = 1 / 8
"""The weight of the latest frame in a running mean, as in TCP's round-trip time."""


class LowQuantile:
    """The lower quartile of the latest 64 durations, which estimates the undisturbed one: interference only adds time."""

    def __init__(self, seconds: float = 0.0) -> None:
        self._latest: deque[float] = deque(maxlen=64)
        self.seconds = seconds

    def add(self, seconds: float) -> None:
        self._latest.append(max(0.0, seconds))
        self.seconds = sorted(self._latest)[len(self._latest) // 4]


@dataclass(slots=True)
class Estimates:
    """Collects timings and acceptance, and provides `measurements` once `known`."""

    draft_share: float = DRAFT_SHARE
    """The drafter's size relative to the target's. It predicts the drafter's prefill, and its steps until one is measured."""
    reliability: Reliability = field(default_factory=Reliability)
    undrafted: int = 0
    """Tokens committed since the last draft step."""
    unread: int = 0
    """The tokens of the latest request that the drafter has not read."""
    known: bool = False
    """Costs have been advertised, or a frame has been answered."""
    costs: PipelineCosts = UNKNOWN_COSTS
    target: CostModel = field(default_factory=lambda: CostModel(lambda rows: MIN_SECONDS))
    """A frame's compute time, summed over all stages."""
    drafter: CostModel = field(default_factory=lambda: CostModel(lambda rows: 1 + BRANCH_SHARE * (rows - 1)))
    """A draft step's time, by its number of branches."""
    draft_request: LowQuantile = field(default_factory=LowQuantile)
    """The host's time for a request to the drafter, besides its steps."""
    _slowest_share: float = 1.0
    """The slowest stage's share of a frame's compute time."""
    _shares: tuple[float, ...] = (1.0,)
    """Each stage's advertised share of it."""
    _advertised_slowest: float = 1.0
    _other_sessions: float = 0.0
    _network: LowQuantile = field(default_factory=LowQuantile)
    _lateness: Lateness = Lateness.IMPOSSIBLE
    sharing: Sharing = UNSHARED
    """Describes how the latest frame's passes were shared with other sessions."""
    expected_sessions: int = 0
    """The sessions that crowded the pipeline when this one opened. It halves with each verdict, as those report the truth."""
    competition: Competition = field(default_factory=Competition)
    frame_size: FrameSize = field(default_factory=FrameSize)
    _latest_shape: tuple[int, int] | None = None
    """The rows and the leaves of the latest frame's passes, on which their graphs depend."""
    _repeats: int = 0
    """How many frames in a row have kept the graphs of the frame before."""
    _retry: Retry = field(default_factory=Retry)
    are_trials_outdated: bool = False
    """Whether clearly other costs have replaced measured ones, and the trials that rest on those are yet to be forgotten."""

    def begin_request(self, *, has_drafter: bool) -> None:
        """Doubt the bad news that would keep its own correction from being measured."""
        self.reliability.change_subject()
        self.competition.begin_request()
        self._other_sessions = 0.0
        if self.costs.network_seconds is not None:
            self._network = LowQuantile(min(self._network.seconds, self.costs.network_seconds))
        have_frames_competed = self.target.exponents[0] > 0
        self.target.doubt()
        if have_frames_competed and not self.target.passes and any(self.costs.stages):  # That distorts the shares too.
            self._slowest_share = self._advertised_slowest
        if has_drafter and self._retry.begin_request(cost=self.drafter_slowness):
            self.reliability.doubt()
            self.drafter.doubt()
            self.draft_request = LowQuantile(min(self.draft_request.seconds, self._assumed_draft_seconds))
            if self.drafter_slowness > 1:
                self.drafter.start_over()

    def adopt(self, costs: PipelineCosts, *, is_other_pipeline: bool) -> None:
        """Start over from the costs that the leading lane advertises, unless passes were measured under much the same."""
        if self.target.passes and costs.differs_from(self.costs):
            self.are_trials_outdated, self._retry = True, Retry()
        elif self.target.passes and not is_other_pipeline:
            return
        self.assume(costs)

    def assume(self, costs: PipelineCosts) -> None:
        """Start over from what a pipeline advertises. A stage without a curve counts as the average of the others."""
        self._lateness = Lateness.IMPOSSIBLE
        self.competition = Competition(costs)
        self.costs, curves = costs, [curve for curve in costs.stages if curve is not None]
        usual = fmean(curve.seconds(1) for curve in curves) if curves else 1.0
        seconds = [curve.seconds(1) if curve else usual for curve in costs.stages] or [usual]
        self._shares = tuple(each / (sum(seconds) + costs.transfer_seconds(1)) for each in seconds)
        if curves:
            scale = len(costs.stages) / len(curves)
            self.target = CostModel(
                lambda rows: scale * sum(curve.seconds(rows) for curve in curves) + costs.transfer_seconds(rows),
                advertised=True,
                shared=self._shared,
                on_gpus=costs.on_gpus,
                build_seconds=GRAPH_BUILD_SECONDS * len(costs.stages) if costs.rollback_rows else 0.0,
            )
            slowest = max([*(curve.seconds(1) for curve in curves), *costs.link_row_seconds])
            self._slowest_share = self._advertised_slowest = slowest / (sum(seconds) + costs.transfer_seconds(1))
            self._network, self.known = LowQuantile(costs.network_seconds or 0.0), costs.network_seconds is not None
        elif not self.known:
            self.target = CostModel(self.target.seconds, shared=self._shared)

    @property
    def _shared(self) -> tuple[bool, bool]:
        return self.costs.stages_share_cores, self.costs.drafter_stage is not None and not self.costs.drafts_on_gpu

    @property
    def draft_seconds(self) -> float:
        """The time of a draft step for one branch, assumed until one is measured."""
        return self.drafter.seconds(1) if self.drafter.passes else self._assumed_draft_seconds

    @property
    def _assumed_draft_seconds(self) -> float:
        return max(self.draft_share, MIN_STEP_SHARE) * self.target.seconds(1)

    @property
    def drafter_slowness(self) -> float:
        """How many times as long as assumed a draft step takes, and at least 1. The drafter's prefill is slower by as much."""
        return max(1.0, self.draft_seconds / self._assumed_draft_seconds)

    @property
    def drafter_stage(self) -> int | None:
        """The stage whose device the drafter shares. If none says so, but draft steps slow the passes, the first counts."""
        is_measured = self.target.exponents[1] >= MIN_SHARING and not self.costs.on_gpus
        return 0 if self.costs.drafter_stage is None and is_measured else self.costs.drafter_stage

    @property
    def shares_device(self) -> bool:
        return self.drafter_stage is not None

    @property
    def leads_on_cores(self) -> bool:
        """Whether the drafter shares the cores of the first stage."""
        return self.drafter_stage == 0 and not self.costs.drafts_on_gpu

    @property
    def device_share(self) -> float:
        """The share of a frame's compute time that falls on the drafter's device."""
        return 0.0 if self.drafter_stage is None else self._share_of(self.drafter_stage)

    def _share_of(self, stage: int) -> float:
        """Return the share of a stage's device: that stage's own, or everything if the stages share cores.

        Verdicts report only the slowest stage's time. The other stages divide the rest as advertised.
        """
        share = self._shares[stage]
        if share < self._advertised_slowest - MIN_SECONDS < 1 - 2 * MIN_SECONDS:
            share *= (1 - self._slowest_share) / (1 - self._advertised_slowest)
        elif len(self._shares) > 1:
            share = self._slowest_share
        return float(share ** (1 - self.target.exponents[0]))

    def device_turn(self, rows: int) -> tuple[float, float]:
        """Predict when a frame's pass begins and ends on the drafter's device, in seconds after it enters an idle pipeline."""
        index, seconds = self.costs.drafter_stage or 0, self.target.seconds(rows)
        begins = self._network.seconds * index / max(1, len(self._shares) - 1) + seconds * sum(self._shares[:index])
        return begins, begins + seconds * self.device_share

    @property
    def _bottleneck_share(self) -> float:
        """The bottleneck is the slowest stage on separate machines, and all stages together on shared cores."""
        return float(self._slowest_share ** (1 - self.target.exponents[0]))

    @property
    def _hop_seconds(self) -> float:
        return self.target.exponents[0] * min(self._network.seconds, HOP_SECONDS * len(self.costs.stages))

    @property
    def _frame_host_seconds(self) -> float:
        """Host time is what a round trip takes beyond its passes and the links' latency. All processes get equal parts."""
        latency = self._network.seconds if self.costs.network_seconds is None else self.costs.network_seconds
        return max(0.0, self._network.seconds - latency) / (len(self.costs.stages) + 1)

    @property
    def _late_seconds(self) -> float:
        """The seconds that late inputs save a round, or 0 while the pipeline takes none."""
        if self._lateness is Lateness.IMPOSSIBLE:
            return 0.0
        return LATE_SHARE * self._frame_host_seconds * (len(self.costs.stages) + 1)

    def service(self, rows: int) -> float:
        """Predict the seconds for which a frame of so many rows occupies the bottleneck, with the turns of other sessions."""
        seconds = self._bottleneck_share * (self._hop_seconds + self.target.seconds(rows))
        return max(seconds * (1 + self._other_sessions), MIN_SERVICE_SECONDS)

    def round_trip(self, rows: int) -> float:
        """Predict the seconds until the verdicts of a frame of so many rows arrive, if it meets no other frame."""
        return self._network.seconds + self.target.seconds(rows)

    def measurements(self, *, has_drafter: bool = True, optimism: float = 0.0) -> Measurements:
        """Return the inputs of a plan, with an acceptance rate that is higher than the estimate by `optimism`."""
        hops = self._hop_seconds
        return Measurements(
            acceptance=min(self.reliability.first_candidates.value + optimism, MAX_CONFIDENCE),
            draft_seconds=self.draft_seconds if has_drafter else 0.0,
            network_seconds=self._network.seconds - hops,
            curve=tuple(hops + seconds for seconds in self.target.curve[: self.target.max_rows]),
            bottleneck_share=self._bottleneck_share,
            stage_sharing=self.target.exponents[0],
            other_sessions=self._other_sessions,
            device_share=self.device_share if has_drafter else 0.0,
            first_share=self._share_of(0),
            new_graph_seconds=self.target.new_graph_seconds,
            rollback_rows=self.costs.rollback_rows if self.costs.prefers_chains else None,
            request_seconds=self.draft_request.seconds if has_drafter else 0.0,
            frame_host_seconds=self._frame_host_seconds,
            replayed_share=self.target.replayed_share,
            late_seconds=self._late_seconds,
            is_guessed=not (self.costs.stages and all(self.costs.stages)),
        )

    def in_groups(self, measured: Measurements) -> Measurements:
        """Return `measured` for rounds that share their passes with the pipeline's other sessions, if there are any."""
        sessions, groups = self._division()
        if sessions < 2:
            return measured
        size = sessions / groups
        rows = range(1, max(FIRST_ROWS, int(self.target.max_rows / size)) + 1)
        curve = tuple(self._hop_seconds + self.target.seconds(ceil(size * each)) for each in rows)
        if self.sharing.usual_rows > 1:  # The others draft, so a few rejections must not stop this one for good.
            measured = replace(measured, acceptance=max(measured.acceptance, PRIOR_ACCEPTANCE))
        replays = not sessions % groups and not (self.costs.prefers_chains and groups > 1)
        graph = size * measured.new_graph_seconds if replays else 0.0  # Neither unequal groups nor a hybrid's replay a graph.
        measured = replace(measured, other_sessions=0.0, late_seconds=0.0)
        return replace(measured, curve=curve, new_graph_seconds=graph, groups=groups)

    @property
    def group_size(self) -> float:
        """The sessions that share a pass."""
        sessions, groups = self._division()
        return sessions / groups

    def _division(self) -> tuple[int, int]:
        """Return the pipeline's sessions and their groups. Each device keeps one busy, and each pass's worth of latency."""
        sessions = min(max(self.sharing.decoding, self.expected_sessions, 1), MAX_OTHER_SESSIONS)
        devices = 1 if self.costs.stages_share_cores else max(1, len(self.costs.stages))
        latency = min(self._network.seconds, self.costs.network_seconds or 0.0)  # The measured one includes host work.
        on_links = int(latency / (self._bottleneck_share * self.target.seconds(FIRST_ROWS)))
        return sessions, min(sessions, devices + on_links)

    def without_drafts(self) -> "Estimates":
        """Copy what is known about machines and links for another caller, without anything that depends on the text."""
        return replace(deepcopy(self), reliability=Reliability(), frame_size=FrameSize(), _retry=Retry(), undrafted=0, unread=0)

    def on_drafted(self, branches: int, seconds: float, *, is_upper_bound: bool = False) -> None:
        """Record the drafter's compute time for a step."""
        self.undrafted = 0
        if is_upper_bound:
            seconds = min(seconds, self.drafter.seconds(branches) if self.drafter.passes else self.draft_seconds)
        self.drafter.add(branches, max(seconds, MIN_SECONDS))

    def on_committed(self, candidates: Sequence[TreeToken], choice: TokenId) -> None:
        self.reliability.judge(candidates, choice)
        self._retry.on_committed(was_useful=any(draft.token == choice for draft in candidates))
        self.competition.on_committed()
        self.undrafted += 1

    def on_answered(
        self,
        rows: int,
        seconds: float,
        time: ComputeTime,
        *,
        is_usual: bool,
        leaves: int = 1,
        frames: float = 0.0,
        drafts: float = 0.0,
    ) -> None:
        """Record a frame of so many rows and `leaves` with a round trip of `seconds`, during which on average so many other
        `frames` and `drafts` were being computed.

        A prefill is not usual: it uses other kernels, and serves only as a first guess.
        """
        total = max(time.total, MIN_SECONDS)
        share = max(time.slowest, MIN_SECONDS) / total
        self._other_sessions += SMOOTHING * (min(time.other_sessions, MAX_OTHER_SESSIONS) - self._other_sessions)
        self.sharing, rows = time.sharing, rows + time.sharing.other_rows
        self.expected_sessions //= 2
        self._lateness = time.lateness
        is_replayed = self._note_shape(rows, leaves, is_alone=not frames)
        if not self.known:
            self.known, self._network.seconds = True, max(0.0, seconds - total)
            if not any(self.costs.stages):
                one = total / (1 + ROW_SHARE * (rows - 1))
                self.target = CostModel(lambda rows: one * (1 + ROW_SHARE * (rows - 1)), shared=self._shared)
                self._slowest_share = share
        if is_usual or rows <= FIRST_ROWS:  # The drafts behind a prompt are the first evidence.
            self.competition.add(rows, total, frames, drafts)
        if is_usual:
            is_alone = time.sharing.decoding < 2 and not frames
            shows_latency = is_alone or seconds - total < self._network.seconds  # A wait for other frames is no latency.
            if shows_latency and time.lateness is not Lateness.USED:
                self._network.add(seconds - total)
            self._slowest_share += SMOOTHING * (share - self._slowest_share)
            frames *= 1 - self._slowest_share  # Only other stages compete.
            self.target.add(rows, total, frames, drafts, is_replayed=is_replayed, is_crowded=self._division()[0] > 1)

    def _note_shape(self, rows: int, leaves: int, *, is_alone: bool) -> bool | None:
        """Return whether passes of this shape have replayed their graphs, as `CostModel.add` takes it."""
        sessions, groups = self._division()
        is_kept, self._latest_shape = self._latest_shape == (rows, leaves), (rows, leaves)
        is_kept &= sessions == 1 or rows * groups == sessions * self.sharing.usual_rows
        if self.costs.prefers_chains:  # A hybrid's graph also depends on its sequences, and most frames get new ones.
            is_kept &= is_alone and groups == 1 and rows <= sessions * (1 + self.costs.rollback_rows)
        self._repeats = self._repeats + 1 if is_kept else 0
        return None if self._repeats == 1 else is_kept
