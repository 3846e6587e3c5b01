"""Pipelined speculation (DSI, arXiv 2405.14105) with a draft tree in flight.

The drafter continues from its own drafts while earlier ones are being verified (Algorithm 1, line 6). A rejection needs no
rollback: the next frame names an older parent (lines 8 to 11). With one candidate this is the paper's algorithm. With more, a
draft's siblings are in flight before the rejection that needs them.

Thresholds are probabilities given the tip, never relative to the best waiting draft, which may be useless too. Where the cost
model predicts, or the guard measures, that one frame at a time is faster, the policy falls back to that. Replicas
verify drafts while `replica_account.py` finds that they pay.
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace

from dsd_core.decoding.costs import PipelineCosts
from dsd_core.decoding.drafting.contexts import CANDIDATES as CANDIDATES
from dsd_core.decoding.frames import ComputeTime
from dsd_core.decoding.ids import LaneId, TokenId, TreeTokenId
from dsd_core.decoding.lane import Lane
from dsd_core.decoding.lookahead.cost_model import MAX_ROWS
from dsd_core.decoding.lookahead.draft_queue import DraftQueue, Prospect
from dsd_core.decoding.lookahead.estimates import Estimates
from dsd_core.decoding.lookahead.guard import SlowdownGuard
from dsd_core.decoding.lookahead.head_depth import HeadDepth
from dsd_core.decoding.lookahead.head_plan import HeadPlan
from dsd_core.decoding.lookahead.idle_drafting import IdleDrafting
from dsd_core.decoding.lookahead.one_at_a_time import OneAtATime
from dsd_core.decoding.lookahead.plan import MAX_TURN_ROWS, Measurements, best_turn
from dsd_core.decoding.lookahead.policy import Lookahead, Move, Propose, Verify, View
from dsd_core.decoding.lookahead.reliability import PRIOR_ACCEPTANCE
from dsd_core.decoding.lookahead.replica_account import ReplicaAccount
from dsd_core.decoding.lookahead.source_choice import SourceChoice
from dsd_core.decoding.lookahead.taking_turns import TakingTurns
from dsd_core.decoding.tree import TreeToken

MAX_STEP_BRANCHES, MAX_DRAFTS = 8, 1024
"""The most tree tokens that one draft step continues from, and the most drafts in a session's tree."""
MAX_LEVELS = 4
"""The most levels of one draft request. A longer one delays the next request when a verdict comes early."""
LIKELY_PARENT = 0.05
"""A less likely token is drafted after only if its child can join a frame. This halves the draft steps at the same speed."""
GROUP_LOAD, GROUP_FRAME_ROWS = 0.5, 4
"""Sessions travel in groups if frames of so many rows would occupy the bottleneck for this share of a round trip. Pipelined
frames would then mostly displace each other."""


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
    """`streaming`. The draft tree grows best-first by joint probability, with at most `candidates` children per token. A frame
    holds up to `lookahead` rows, or as many as pay if that is None."""

    def __init__(self, candidates: int = CANDIDATES, lookahead: int | None = None, state: WarmState | None = None) -> None:
        state = state or WarmState()
        self._state, self._estimates = state, state.estimates
        self._fallback = OneAtATime(None, state.estimates, lookahead or MAX_ROWS, candidates)
        self._planner = self._fallback.planner
        self._in_flight = self._planner.in_flight
        self._idle = IdleDrafting(self._fallback, candidates, lookahead or MAX_ROWS)
        self._turns = TakingTurns(self._planner, candidates, lookahead or MAX_ROWS)
        self._candidates = candidates
        self._lookahead = lookahead
        self._is_pipelined = self._has_committed = False
        self._has_replicas = self._replicas_serve = False
        """Whether the session had replicas in the latest step, and whether several lanes served."""
        self._rival = self._planner.blocking
        """The rounds that pipelining has to beat."""
        self._head_rows: int | None = None
        self._pays = False
        self._judged: tuple[Measurements, HeadPlan | None, bool] | None = None
        """What `_pays`, the prediction for pipelining, was made from."""
        self._queue: DraftQueue | None = None
        self._lanes: tuple[Lane, ...] = ()
        self._leaving = 0
        """Rows chosen during this call of `moves`, which the lanes do not know of yet."""
        self._leaves: list[Prospect] = []
        """The parents of the running draft step, likeliest first; empty unless it is a pipelined one."""

    def moves(self, view: View) -> Sequence[Move]:
        self.wake_at, self._leaving = None, 0
        self._leaves = self._leaves if view.drafting else []
        if view.is_prompt and not view.tip_sent:
            self._state.guard.begin_request()
            self._state.replicas.begin_request()
        self._fallback.observe(view)
        self._choose_mode(view)
        if policy := self._other_policy(view):
            moves = self._fallback.round_moves(view) if policy is self._fallback else policy.moves(view)
            self._queue, self.wake_at = None, policy.wake_at
            return moves
        if self._queue is None or view.lanes != self._lanes:  # A lost lane takes the drafts that it was sent with it.
            self._queue, self._lanes = DraftQueue(view.tree, self._estimates.reliability, view.draft_after), view.lanes
        self._queue.refresh()
        proposals = self._propose(view, self._queue)
        return [*self._verify(view, self._queue), *proposals]

    def _other_policy(self, view: View) -> Lookahead | None:
        """Return the policy that acts now, or None if trees are pipelined."""
        if not self._is_pipelined or self._idle.awaits_prefill(view):
            return self._idle if view.asks and self._idle.applies(view) else self._fallback
        takes_turns = self._planner.measured.takes_turns and len(view.lanes) == 1 and view.head is None
        return self._turns if takes_turns else None

    def settle(self, view: View) -> None:
        self._fallback.settle(view)
        self._state.forget_outdated_trials()
        if view.is_prompt or not self._is_pipelined or (view.drafting and self._planner.is_prefilling):
            self._state.guard.pause()
        elif self._has_committed:
            self._state.guard.charge(view.now, self._rival.round_seconds)
        self._has_committed = False
        self._predict(view)

    def _choose_mode(self, view: View) -> None:
        """Choose between pipelining and one frame at a time, and whether replicas take part."""
        self._predict(view)
        self.uses_replicas = self._state.replicas.pays and not self._state.guard.engaged
        self._replicas_serve = self.uses_replicas and len(view.lanes) > 1
        # Drafts that gain nothing on several lanes would only block the tip on one.
        self._has_replicas = view.has_replicas
        drafts_are_useless = view.has_replicas and not self._state.replicas.pays
        pays_on_one_lane = self._pays and not self._state.guard.engaged and not drafts_are_useless
        self._is_pipelined = self._replicas_serve or pays_on_one_lane

    def _predict(self, view: View) -> None:
        plans = self._planner.grouped, view.head, view.is_prompt
        if view.is_prompt or plans != self._judged:
            self._judged, self._pays = plans, self._pipelining_pays(view)
            self._rival = view.head.rounds if view.head else self._planner.blocking
            self._head_rows = view.head.frame_rows if view.head else None

    def _pipelining_pays(self, view: View) -> bool:
        """Lookups make many cheap branches, which no prediction credits. With them it need only beat plain decoding."""
        planner, measured, grouped = self._planner, self._planner.measured, self._planner.grouped
        if grouped.groups * grouped.service(GROUP_FRAME_ROWS) > GROUP_LOAD * grouped.round_trip_seconds:
            return False
        if view.head is not None:
            return view.head.frame_rows is not None
        if measured.takes_turns:
            if grouped.groups or (view.is_prompt and not planner.is_idle_during_prefill(view)):
                return False
            # Turns follow each draft's own confidence, so a low rate is no reason to prefer plain decoding.
            hopeful = replace(measured, acceptance=max(measured.acceptance, PRIOR_ACCEPTANCE))
            most = 1 if self._estimates.costs.drafts_on_gpu else MAX_TURN_ROWS
            return best_turn(measured if planner.rounds.lookahead else hopeful, most=most)[0] < planner.rounds.token_seconds
        plain_seconds = measured.with_graphs(is_steady=True).plain_seconds
        return planner.plan.token_seconds < (planner.blocking.token_seconds if view.asks else plain_seconds)

    @property
    def _frame_rows(self) -> int:
        return self._lookahead or self._head_rows or self._planner.plan.frame_rows

    def _propose(self, view: View, queue: DraftQueue) -> list[Propose]:
        """Draft after the likeliest leaf, and after others that gain more than the longer step loses."""
        if view.drafting or not self._planner.may_draft(view) or len(view.tree) - len(view.tree.tokens) > MAX_DRAFTS:
            return []
        plan, acceptance = self._planner.plan, self._planner.measured.acceptance
        enough = max(plan.first_threshold, min(plan.threshold / acceptance, LIKELY_PARENT))
        enough = enough if view.tip_sent else min(enough, plan.hold)
        tip, deepest, cost, leaves = view.tree.tip.position, view.deepest, self._estimates.drafter.seconds, self._leaves
        needed = enough
        while len(leaves) < MAX_STEP_BRANCHES:
            leaf = queue.best_end(lambda token: token.expanded or not tip <= token.position < deepest)
            if leaf is None or leaf.probability < needed:
                break
            queue.take_end()
            leaves.append(leaf)
            lost = sum(each.probability for each in leaves) * (cost(len(leaves) + 1) / cost(len(leaves)) - 1)
            needed = max(enough, plan.threshold, lost)
        if not leaves:
            return []
        levels = min(self._levels_in_time(view), deepest - max(leaf.token.position for leaf in leaves))
        self._planner.expect_drafts(view, levels)
        least = min(enough / leaves[0].probability, 1.0) if levels > 1 else 0.0
        return [Propose(tuple(leaf.token.id for leaf in leaves), levels, self._candidates, least)]

    def _levels_in_time(self, view: View) -> int:
        """Return how many levels can be drafted before a frame could take them or a verdict refute them.

        One request for all of them saves the drafter from waiting for the client after each.
        """
        estimates, stages = self._estimates, [self._in_flight.stages[lane.id] for lane in view.lanes]
        if view.is_prompt or not estimates.drafter.passes:
            return 1
        if view.is_sent(view.tree.tip.id):
            seconds = min(min(stage.free_at, stage.next_due(view.now)) for stage in stages) - view.now
        else:  # The tip leaves now, unless it waits for this very request.
            seconds = estimates.service(1) if self._planner.plan.hold > 1 else 0.0
        return min(max(round(seconds / estimates.drafter.seconds(len(self._leaves))), 1), MAX_LEVELS)

    def _verify(self, view: View, queue: DraftQueue) -> list[Verify]:
        """Send an unsent tip without pacing (the paper's non-SI thread), then the frames of drafts that pay now."""
        frames: list[Verify] = []
        if not view.is_sent(view.tree.tip.id):
            for stage in self._in_flight.stages.values():
                stage.abandon(view.now)
            if self._awaits_draft(view, Prospect(view.tree.tip, 1.0)):
                return frames
            frames.append(self._frame(view, queue, carries_tip=True))
        while self._may_send(view, queue):
            frames.append(self._frame(view, queue, carries_tip=False))
        return frames

    def _awaits_draft(self, view: View, first: Prospect) -> bool:
        """Whether the frame that begins with `first` should wait for the running draft step. If so, set `wake_at`."""
        if not self._leaves or view.is_prompt or view.now >= self._planner.drafts_overdue_at:
            return False
        leaf = self._leaves[0] if self._leaves[0].token.id in view.tree else first  # A refuted step restarts from `first`.
        is_full = leaf.token.position - first.token.position + 1 >= min(self._frame_rows, self._planner.plan.hold_rows)
        if is_full or min(leaf.probability / first.probability, 1.0) < self._planner.plan.hold:
            return False
        self.wake_at = self._planner.drafts_overdue_at
        return True

    def _soonest(self, view: View) -> Lane:
        return min(view.lanes, key=lambda lane: self._in_flight.stages[lane.id].free_at)

    def _lane_for_tip(self, view: View) -> Lane:
        """Prefer the leading lane, which lacks the fewest tokens. A lone node runs ahead only if it gets every tip."""
        leading = view.lanes[0]
        return leading if self._in_flight.stages[leading.id].free_at <= view.now else self._soonest(view)

    def _may_send(self, view: View, queue: DraftQueue) -> bool:
        """Whether a frame of drafts pays now. If it may pay later, set `wake_at`."""
        estimates = self._estimates
        if not estimates.known or (view.is_prompt and self._planner.raises_ttft(view, estimates.target.exponents[0])):
            return False
        best = queue.best_unsent(self._is_done(view))
        least = max(self._planner.plan.first_threshold, view.head.first_threshold if view.head else 0.0)
        if best is None or best.probability < least or not view.has_capacity(self._leaving + 1):
            return False
        stage = self._in_flight.stages[self._soonest(view).id]
        leaves_at = stage.free_at
        # A frame that starts just before the verdict that refutes it blocks the new tip for a whole pass.
        risk = (1 - self._planner.measured.acceptance) * estimates.service(self._frame_rows)
        if leaves_at <= view.now and (due := stage.next_due(view.now)) <= view.now + risk:
            leaves_at = due
        if leaves_at > view.now:
            self.wake_at = leaves_at
            return False
        return not self._awaits_draft(view, best)

    def _frame(self, view: View, queue: DraftQueue, *, carries_tip: bool) -> Verify:
        """Fill a frame with the likeliest unsent drafts. None joins the prompt, where it would delay the first token."""
        lane = self._lane_for_tip(view) if carries_tip else self._soonest(view)
        drafts, is_done = list[TreeTokenId](), self._is_done(view)
        rows = 1 if carries_tip and view.is_prompt else self._frame_rows
        self._leaving += carries_tip
        while len(drafts) + carries_tip < rows and view.has_capacity(self._leaving + 1):
            best = queue.best_unsent(is_done)
            if best is None or ((drafts or carries_tip) and best.probability < self._planner.plan.threshold):
                break
            queue.take_unsent()
            drafts.append(best.token.id)
            self._leaving += 1
        self._in_flight.send(view, lane, drafts)
        return Verify(lane.id, tuple(drafts), is_pipelined=True)

    def _is_done(self, view: View) -> Callable[[TreeToken], bool]:
        """Return a test for drafts that need not be sent."""
        tip, deepest = view.tree.tip.position, view.deepest
        return lambda token: not tip < token.position <= deepest or view.is_sent(token.id)

    def on_lane_opened(self, lane: LaneId, costs: PipelineCosts) -> None:
        self._fallback.on_lane_opened(lane, costs)

    def on_drafted(self, levels: int, seconds: float, host_seconds: float) -> None:
        self._fallback.on_drafted(levels, seconds, host_seconds, branches=len(self._leaves) or self._idle.take_branches())

    def on_verdicts(self, lane: LaneId, rows: Sequence[TreeTokenId | None], time: ComputeTime, now: float) -> None:
        self._fallback.on_verdicts(lane, rows, time, now)

    def on_committed(self, candidates: Sequence[TreeToken], choice: TokenId) -> None:
        self._fallback.on_committed(candidates, choice)
        self._has_committed = True
        is_right = any(draft.rank == 0 and draft.token == choice for draft in candidates)
        self._state.guard.credit(self._rival.lookahead, is_right=is_right)
        # A token without drafts says nothing about replicas that are still catching up.
        if self._has_replicas and (candidates or self._replicas_serve or not self._state.replicas.pays):
            had_right_draft = any(draft.token == choice for draft in candidates)
            self._state.replicas.on_committed(self._planner.measured, had_right_draft=had_right_draft)

    def drafter_note(self) -> str:
        return self._fallback.drafter_note()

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
            "frame_nodes": self._frame_rows,
            "guard_engagements": self._state.guard.engagements,
        }
