"""`streaming`, the default policy. `schedule.py` chooses a schedule for each step, and that schedule's policy makes the moves.

Three judges measure what no plan predicts: `guard.py` whether pipelining beats rounds, `competition.py` whether stages secretly
share a host, and `replica_account.py` whether replicas pay. Their findings go into the choice.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

from dsd_core.speculation.costs import PipelineCosts
from dsd_core.speculation.drafting.contexts import CANDIDATES as CANDIDATES
from dsd_core.speculation.frames import ComputeTime
from dsd_core.speculation.ids import LaneId, TokenId, TreeTokenId
from dsd_core.speculation.schedules.ahead_choice import AheadChoice
from dsd_core.speculation.schedules.blocking import BlockingPolicy
from dsd_core.speculation.schedules.cost_model import MAX_ROWS
from dsd_core.speculation.schedules.estimates import Estimates
from dsd_core.speculation.schedules.guard import SlowdownGuard
from dsd_core.speculation.schedules.head_depth import HeadDepth
from dsd_core.speculation.schedules.idle_drafting import IdleDrafting
from dsd_core.speculation.schedules.pipelined_trees import PipelinedTrees
from dsd_core.speculation.schedules.plan import Plans
from dsd_core.speculation.schedules.policy import Lookahead, Move, View
from dsd_core.speculation.schedules.replica_account import ReplicaAccount
from dsd_core.speculation.schedules.schedule import (
    PIPELINED,
    Schedule,
    ScheduleReason,
    Situation,
    choose_schedule,
    force_schedule,
)
from dsd_core.speculation.schedules.source_choice import SourceChoice
from dsd_core.speculation.schedules.taking_turns import TakingTurns
from dsd_core.speculation.tree import TreeToken


@dataclass(slots=True)
class WarmState:
    """The estimates with which the next session starts. Only one session may use them at a time."""

    estimates: Estimates = field(default_factory=Estimates)
    guard: SlowdownGuard = field(default_factory=SlowdownGuard)
    head: HeadDepth = field(default_factory=HeadDepth)
    source: SourceChoice = field(default_factory=SourceChoice)
    replicas: ReplicaAccount = field(default_factory=ReplicaAccount)

    def forget_outdated_trials(self) -> None:
        """Let everything be tried anew if the costs have changed. What lost on a CPU may win on a GPU."""
        if self.estimates.are_trials_outdated:
            self.estimates.are_trials_outdated = False
            self.guard = SlowdownGuard(engagements=self.guard.engagements)
            self.head, self.source, self.replicas = HeadDepth(), SourceChoice(), ReplicaAccount()


class Streaming(Lookahead):
    """Drafts at most `candidates` tokens per position. A frame holds up to `lookahead` rows, or as many as pay if None.

    A `forced` schedule, which is idle drafting or a pipelined one, replaces the choice.
    """

    def __init__(
        self,
        candidates: int = CANDIDATES,
        lookahead: int | None = None,
        state: WarmState | None = None,
        forced: Schedule | None = None,
    ) -> None:
        state = state or WarmState()
        self._forced = forced
        self._state, self._estimates = state, state.estimates
        self._has_second_choices = candidates > 1
        self._rounds = BlockingPolicy(None, state.estimates, lookahead or MAX_ROWS, candidates)
        self._planner = self._rounds.planner
        self._planner.is_forced = forced is not None
        self._idle = IdleDrafting(self._rounds, candidates, lookahead or MAX_ROWS)
        self._trees = PipelinedTrees(self._planner, candidates, lookahead)
        self._ahead = AheadChoice(self._planner)
        self._policies: Mapping[Schedule, Lookahead] = {
            Schedule.PLAIN: self._rounds,
            Schedule.ROUNDS: self._rounds,
            Schedule.IDLE_DRAFTING: self._idle,
            Schedule.TURNS: TakingTurns(self._planner, candidates, lookahead or MAX_ROWS),
            Schedule.TREES: self._trees,
        }
        self._is_pipelined = self._has_committed = self._has_replicas = False
        self._rival = self._planner.blocking
        """The rounds that pipelining has to beat."""
        self._next_choice = self.choice
        self._chosen_for: tuple[Plans, Situation] | None = None
        """The inputs that `_next_choice` was made from."""

    def moves(self, view: View) -> Sequence[Move]:
        guard, replicas = self._state.guard, self._state.replicas
        if view.is_prompt and not view.tip_sent:
            guard.begin_request()
            replicas.begin_request()
        self._rounds.observe(view)
        self._choose(view)
        self.choice, self._has_replicas = self._next_choice, view.has_replicas
        if view.may_decode_ahead and self._forced is None:
            self.choice = self._ahead.choose(view, self.choice)
        self._is_pipelined = self.choice.schedule in PIPELINED
        self.uses_replicas = self._forced is Schedule.TREES if self._forced else replicas.pays and not guard.engaged
        self._trees.distrusts_clock = guard.has_lost
        if self.choice.schedule is Schedule.AHEAD:
            self._trees.rest(view)
            self.wake_at = None
            return self._ahead.moves(view, self.choice)
        policy = self._policies[self.choice.schedule]
        view.may_send_ahead &= policy is self._rounds
        if view.promised is not None:
            policy = self._rounds
        if policy is not self._trees:
            self._trees.rest(view)
        moves = self._rounds.round_moves(view) if policy is self._rounds else policy.moves(view)
        self.wake_at = policy.wake_at
        return moves

    def settle(self, view: View) -> None:
        self._rounds.settle(view)
        self._state.forget_outdated_trials()
        if view.is_prompt or not self._is_pipelined or (view.drafting and self._planner.is_prefilling):
            self._state.guard.pause()
        elif self._has_committed:
            self._state.guard.charge(view.now, self._rival.round_seconds)
        self._has_committed = False
        self._choose(view)  # The next frame then seldom waits for a choice.

    def _choose(self, view: View) -> None:
        plans = self._planner.plans
        situation = Situation(
            costs=self._estimates.costs,
            has_drafter=view.asks,
            has_second_choices=self._has_second_choices,
            head=view.head,
            is_prompt=view.is_prompt,
            has_device_prefilled=view.is_prompt and self._planner.has_device_prefilled(view),
            serving_lanes=len(view.lanes),
            has_replicas=view.has_replicas,
            replicas_pay=self._state.replicas.pays,
            is_guard_engaged=self._state.guard.engaged or self._estimates.competition.is_seen,
        )
        if (plans, situation) != self._chosen_for:
            self._chosen_for = plans, situation
            forced = self._forced
            self._next_choice = force_schedule(forced, plans, situation) if forced else choose_schedule(plans, situation)
            self._rival = view.head.rounds if view.head else plans.blocking

    def on_advertised(self, lane: LaneId, costs: PipelineCosts) -> None:
        self._rounds.on_advertised(lane, costs)

    def on_drafted(self, levels: int, seconds: float, host_seconds: float) -> None:
        branches = self._trees.branches or self._idle.take_branches()
        self._rounds.on_drafted(levels, seconds, host_seconds, branches=branches)

    def on_verdicts(self, lane: LaneId, rows: Sequence[TreeTokenId | None], time: ComputeTime, now: float) -> None:
        self._rounds.on_verdicts(lane, rows, time, now)

    def on_committed(self, candidates: Sequence[TreeToken], choice: TokenId) -> None:
        self._rounds.on_committed(candidates, choice)
        self._has_committed = True
        is_right = any(draft.rank == 0 and draft.token == choice for draft in candidates)
        self._state.guard.credit(self._rival.lookahead, is_right=is_right)
        # A token without drafts says nothing about replicas that are still catching up.
        replicas_serve = self.choice.reason is ScheduleReason.REPLICAS
        if self._has_replicas and (candidates or replicas_serve or not self._state.replicas.pays):
            had_right_draft = any(draft.token == choice for draft in candidates)
            self._state.replicas.on_committed(self._planner.measured, had_right_draft=had_right_draft)

    def drafter_note(self) -> str:
        return self._rounds.drafter_note()

    def report(self) -> Mapping[str, float]:
        if not self._estimates.known:
            return {}
        measured = self._estimates.measurements()
        return {
            "acceptance": measured.acceptance,
            "draft_seconds": measured.draft_seconds if self._estimates.drafter.passes else 0.0,
            "stage_seconds": measured.service(1),
            "node_seconds": measured.bottleneck_share * measured.pipeline_row_seconds,
            "round_trip_seconds": measured.round_trip_seconds,
            "stage_sharing": measured.stage_sharing,
            "drafter_sharing": 0.0 if self._estimates.costs.drafts_on_gpu else measured.device_share,
            "gpu_share": measured.device_share if self._estimates.costs.drafts_on_gpu else 0.0,
            "pipelined": int(self._is_pipelined),
            "groups": 0 if self._is_pipelined else self._planner.grouped.groups,
            "new_graph_seconds": measured.new_graph_seconds,
            "threshold": self._planner.plan.threshold,
            "frame_nodes": self._trees.frame_rows,
            "hidden_sharing": int(self._estimates.competition.is_seen),
            "guard_engagements": self._state.guard.engagements,
        }
