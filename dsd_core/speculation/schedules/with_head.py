"""Speculation with a draft head at the last stage (MTP, EAGLE-3, DFlash), whose drafts arrive with the verdicts.

They join the session's tree like those of any other source. `head_plan.py` says how many to ask for, and `source_choice.py`
whether a draft model drafts instead. Lookups would delay every frame, and seldom beat a head unless a text is being copied.

A head misses the tokens that passed while it was paused, and cached prefixes that were computed without it. It skips no tokens
that a grammar forces, and more of its drafts are rejected at the end of free text or a string. Beside a head, the draft cache
learns no top tokens. A client with a draft model asks no head under `blocking` with a fixed lookahead.
"""

from collections import deque
from collections.abc import Mapping, Sequence
from dataclasses import replace
from functools import partial
from itertools import takewhile

from dsd_core.speculation.costs import PipelineCosts
from dsd_core.speculation.events import DraftKind
from dsd_core.speculation.frames import MAX_HEAD_CANDIDATES, MAX_HEAD_DEPTH, ComputeTime, HeadDrafts
from dsd_core.speculation.ids import LaneId, TokenId, TreeTokenId
from dsd_core.speculation.schedules.head_plan import HeadCosts, step_factor
from dsd_core.speculation.schedules.plan import Measurements, make_plans
from dsd_core.speculation.schedules.policy import DRAFTER, LOOKUPS, Lookahead, Move, Sources, View
from dsd_core.speculation.schedules.reliability import MAX_CONFIDENCE, PRIOR_ACCEPTANCE
from dsd_core.speculation.schedules.replanning import Replanning
from dsd_core.speculation.schedules.schedule import Situation, choose_schedule
from dsd_core.speculation.schedules.source_choice import DraftSource
from dsd_core.speculation.schedules.streaming import WarmState
from dsd_core.speculation.tree import TreeToken

MAX_PREFILL_TAP_SECONDS = 1.0
"""The transfer time of a prompt's taps beyond which its earlier chunks are not tapped."""
MAX_SILENT_TOKENS = 2 * MAX_HEAD_DEPTH
"""The tokens in a row without the drafts that were asked for, after which each counts as a miss."""
SETTLING_TOKENS = 12
"""A request keeps the last one's plan for so many tokens. Its estimates have just been doubted, and its graphs are new."""
HEAD_STEP_SHARE = 0.5
"""A head's step as a share of the draft model's, until both are measured. A head has one layer, but the whole output matrix."""


class WithHead(Lookahead):
    """Adds a head's drafts for `policy`, which must keep `state.estimates` up to date, and chooses the head's depth."""

    def __init__(
        self, policy: Lookahead, state: WarmState, candidates: int = MAX_HEAD_CANDIDATES, fixed_depth: int | None = None
    ) -> None:
        self._policy = policy
        self._state, self._estimates, self._depth, self._choice = state, state.estimates, state.head, state.source
        self._candidates = candidates
        self._fixed_depth = fixed_depth and min(fixed_depth, MAX_HEAD_DEPTH)
        self._costs: dict[LaneId, HeadCosts] = {}
        """The advertised costs of each lane's head, if it has one."""
        self._replanning = Replanning()
        self._asked = 0
        """The depth that the next frames ask for."""
        self._has_model = self._is_copying = False
        self._arrived: tuple[TreeToken, HeadDrafts] | None = None
        self._added: HeadDrafts | None = None
        """The drafts that followed the tip in the last step."""
        self._unjudged: deque[TokenId] = deque()
        """The first candidates of the latest drafts, from the position after the tip up to their first miss."""
        self._head_seconds, self._silent_tokens = 0.0, 0
        self._new_tokens, self._committed_at = 0, 0.0
        self._prompt_end = self._plans_from = 0
        """The positions of the prompt's last token, and of the tip from which the plan may change."""
        self._is_model_ready = False
        """Whether the draft model has finished its prefill of this request."""

    def sources(self, lane: LaneId, *, has_drafter: bool) -> Sources:
        self._has_model = has_drafter
        is_models_turn = lane not in self._costs or self._choice.source is not DraftSource.HEAD
        if has_drafter and is_models_turn:
            return DRAFTER
        if lane in self._costs and self._depth.best and not self._is_copying:
            return Sources(asks_drafter=False, looks_up=False, head=self._depth.plan)
        return LOOKUPS

    def moves(self, view: View) -> Sequence[Move]:
        if view.is_prompt and not view.tip_sent:
            self._begin_request(view)
        if self._arrived is not None:
            self._add_drafts(view, *self._arrived)
        moves = self._policy.moves(view)
        self.wake_at, self.uses_replicas, self.choice = self._policy.wake_at, self._policy.uses_replicas, self._policy.choice
        if view.is_prompt and self._depth.plan is None and self._estimates.known and view.lanes[0].id in self._costs:
            self.wake_at = view.now  # The first plan may call for the model's prefill.
        return moves

    def _begin_request(self, view: View) -> None:
        self._depth.begin_request()
        self._replanning.expire()
        self._is_model_ready = False
        self._added, self._new_tokens = None, 0
        self._prompt_end = view.tree.tip.position
        self._plans_from = self._prompt_end + (SETTLING_TOKENS if self._depth.step.seconds else 0)
        self._unjudged.clear()
        self._follow_plan(view)

    def _add_drafts(self, view: View, after: TreeToken, drafts: HeadDrafts) -> None:
        """Add the head's new drafts if they follow the tip. Relaxed acceptance may have gone another way."""
        tip = view.tree.tip
        if view.builder is None or tip.parent != after.id or after.verdict is None or tip.token != after.verdict.choice:
            return
        self._arrived, self._added, steps = None, drafts, drafts.steps
        if view.asks and view.builder.chains_only and self._is_model_ready and not self._fixed_depth:
            # A position of a chain has one draft, so the model gets those for which it is likelier to be right.
            least = self._choice.model_hits.value / self._estimates.reliability.trust(DraftKind.HEAD, 0)
            steps = tuple(takewhile(lambda step: step[0][1] > least, steps))
        if self._depth.best or self._fixed_depth:
            view.builder.add_head_drafts(steps, self._candidates, looks_up=self._is_copying)

    def settle(self, view: View) -> None:
        self._policy.settle(view)
        self._state.forget_outdated_trials()
        if self._depth is not self._state.head:
            self._depth, self._choice = self._state.head, self._state.source
            self._replanning.expire()
        self._head_seconds = 0.0
        costs = self._costs.get(view.lanes[0].id)
        if costs is None:
            return
        if self._added is not None:
            self._learn_from(view, self._added, costs)
        if self._new_tokens:
            self._choice.on_committed(self._new_tokens, view.now - self._committed_at if self._is_model_ready else None)
            self._new_tokens, self._committed_at = 0, view.now
            self._is_copying = not view.asks and view.builder is not None and view.builder.is_copying()
        may_plan = view.tree.tip.position >= self._plans_from or self._depth.plan is None
        if may_plan and self._replanning.is_due(view.now, self._estimates, self._depth.hits.value, self._depth.step.seconds):
            self._replan(view, costs)
        self._follow_plan(view)

    def _learn_from(self, view: View, drafts: HeadDrafts, costs: HeadCosts) -> None:
        self._added, self._silent_tokens = None, 0
        self._depth.is_batched, self._depth.range_size = drafts.is_batched, drafts.range_size
        self._unjudged = deque([step[0][0] for step in drafts.steps])
        if view.tree.tip.position > self._prompt_end + 1:  # The drafts after a prefill include the head's own prefill.
            passes = 1 if costs.drafts_blocks else len(drafts.steps)
            factor = step_factor(self._estimates.sharing.sessions, is_batched=drafts.is_batched)
            self._depth.step.add(drafts.seconds / passes / factor)

    def _replan(self, view: View, costs: HeadCosts) -> None:
        estimates, step = self._estimates, self._depth.step.seconds
        alone = estimates.measurements()
        step = step or HEAD_STEP_SHARE * alone.draft_seconds
        if not estimates.drafter.passes:
            assumed = step / HEAD_STEP_SHARE if self._depth.best else alone.draft_seconds
            alone = replace(alone, draft_seconds=assumed, request_seconds=alone.frame_host_seconds)
        measured = estimates.in_groups(alone)
        group_step = step * step_factor(estimates.group_size, is_batched=self._depth.is_batched)
        planned = self._depth.replan(measured, replace(costs, step_seconds=group_step))
        if not self._has_model:
            return
        if view.is_prompt and not (measured.takes_turns or measured.groups):  # The model would delay no pass.
            self._choice.try_once()
        hits = self._depth.hits.value if planned.depth else max(self._depth.hits.value, PRIOR_ACCEPTANCE)
        review = self._choice.review_in_group if measured.groups else self._choice.review
        review(planned.token_seconds, hits, partial(self._model_seconds, alone, measured))

    def _model_seconds(self, alone: Measurements, in_groups: Measurements, hits: float) -> float:
        """Predict the time per token with the draft model alone."""
        costs, acceptance = self._estimates.costs, min(hits, MAX_CONFIDENCE)
        alone, in_groups = replace(alone, acceptance=acceptance), replace(in_groups, acceptance=acceptance)
        plans = make_plans(alone, in_groups, drafts_on_gpu=costs.drafts_on_gpu)
        situation = Situation(costs, has_second_choices=self._candidates > 1, is_trial=not in_groups.groups)
        return choose_schedule(plans, situation).token_seconds

    def _follow_plan(self, view: View) -> None:
        """Set the depth of the next frames."""
        depth, sharing = self._depth.asked, self._estimates.sharing
        source = self._choice.source if self._has_model else DraftSource.HEAD
        if source is DraftSource.MODEL:
            depth = int(view.is_prompt)  # The head reads the prompt, or it would lose the next trial.
        elif source is DraftSource.BOTH and (self._is_model_ready or view.is_prompt):
            depth = min(depth, 1)
        elif self._depth.best and sharing.decoding > 1 and (sharing.wants_chains or self._estimates.costs.prefers_chains):
            depth = min(max(sharing.usual_rows - 1, 1), MAX_HEAD_DEPTH)
        self._asked = self._fixed_depth or depth

    def head_depth(self, lane: LaneId, rows_to_tip: int) -> int | None:
        if lane not in self._costs:
            return None
        return 0 if rows_to_tip * self._costs[lane].tap_seconds > MAX_PREFILL_TAP_SECONDS else self._asked

    def on_advertised(self, lane: LaneId, costs: PipelineCosts) -> None:
        if costs.has_head:
            self._costs[lane] = HeadCosts(0.0, costs.tap_seconds, costs.head_drafts_blocks)
            costs = replace(costs, link_row_seconds=costs.tapped_link_row_seconds)
        self._policy.on_advertised(lane, costs)

    def on_head_drafts(self, after: TreeToken | None, drafts: HeadDrafts) -> None:
        self._head_seconds = drafts.seconds
        if after is not None and drafts.steps:
            self._arrived = after, drafts

    def on_verdicts(self, lane: LaneId, rows: Sequence[TreeTokenId | None], time: ComputeTime, now: float) -> None:
        # The estimates describe the pipeline without its head, whose time depends on the depth.
        head_seconds, self._head_seconds = min(self._head_seconds, self._estimates.round_trip(1)), 0.0
        self._policy.on_verdicts(lane, rows, time, now - head_seconds)

    def on_drafted(self, levels: int, seconds: float, host_seconds: float) -> None:
        self._is_model_ready = True
        self._policy.on_drafted(levels, seconds, host_seconds)

    def on_committed(self, candidates: Sequence[TreeToken], choice: TokenId) -> None:
        self._policy.on_committed(candidates, choice)
        for draft in candidates:
            if draft.rank == 0 and draft.kind is DraftKind.MODEL:
                self._choice.model_hits.judge(draft.token == choice)
        self._new_tokens += 1
        self._silent_tokens += bool(self._asked and self._costs)
        if self._unjudged or (self._asked and self._silent_tokens > MAX_SILENT_TOKENS):
            is_right = bool(self._unjudged) and self._unjudged.popleft() == choice
            self._depth.hits.judge(is_right)
            if not is_right:
                self._unjudged.clear()
        self._depth.on_committed()

    def drafter_note(self) -> str:
        return self._policy.drafter_note()

    def report(self) -> Mapping[str, float]:
        head = {"head_depth": self._asked, "head_step_seconds": self._depth.step.seconds, "head_range": self._depth.range_size}
        return {**self._policy.report(), **(head if self._costs else {})}
