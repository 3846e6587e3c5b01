"""Speculation with a draft head at the last stage (MTP, EAGLE-3, DFlash), whose drafts arrive with the verdicts.

They join the session's tree like those of any other source, and the policy sends the likeliest of all. Beside a draft model,
the head either replaces it, or only drafts the token after each verdict (`head_depth.py`). It rests while other
sessions decode: the model drafts for all of them at once, but the last stage runs the head for one after another.
"""

from collections import deque
from collections.abc import Mapping, Sequence
from dataclasses import replace
from itertools import takewhile

from dsd_core.decoding.costs import PipelineCosts
from dsd_core.decoding.events import DraftedToken, DraftKind
from dsd_core.decoding.frames import MAX_HEAD_CANDIDATES, MAX_HEAD_DEPTH, ComputeTime, HeadDrafts
from dsd_core.decoding.ids import LaneId, TokenId, TreeTokenId
from dsd_core.decoding.lookahead.policy import Lookahead, Move, View
from dsd_core.decoding.lookahead.streaming import WarmState
from dsd_core.decoding.tree import TreeToken

MAX_PREFILL_TAP_SECONDS = 1.0
"""The transfer time of a prompt's taps beyond which its earlier chunks are not tapped."""
MAX_SILENT_TOKENS = 2 * MAX_HEAD_DEPTH
"""The tokens in a row without the drafts that were asked for, after which each counts as a miss."""


class WithHead(Lookahead):
    """Adds a head's drafts for `policy`, which must keep `state.estimates` up to date, and chooses the head's depth."""

    def __init__(
        self, policy: Lookahead, state: WarmState, candidates: int = MAX_HEAD_CANDIDATES, fixed_depth: int | None = None
    ) -> None:
        self._policy = policy
        self._estimates, self._depth = state.estimates, state.head
        self._candidates = candidates
        self._fixed_depth = fixed_depth and min(fixed_depth, MAX_HEAD_DEPTH)
        self._tap_seconds: dict[LaneId, float] = {}
        """The transfer time that taps add to a row, for each lane that has a head."""
        self._block_lanes: set[LaneId] = set()
        """The lanes whose head drafts all steps in one pass."""
        self._arrived: tuple[TreeToken, HeadDrafts] | None = None
        self._unjudged: deque[TokenId] = deque()
        """The first candidates of the latest drafts, from the position after the tip up to their first miss."""
        self._head_seconds, self._silent_tokens = 0.0, 0
        self._rests = False

    def moves(self, view: View) -> Sequence[Move]:
        if view.is_prompt and not view.tip_sent:
            self._depth.begin_request()
        if self._arrived is not None:
            self._add_drafts(view, *self._arrived)
        lane = view.lanes[0].id
        has_model = view.asks and not view.is_prompt and not self._fixed_depth and lane in self._tap_seconds
        self._rests = has_model and self._estimates.sharing.decoding > 1
        if (self._depth.asked or has_model) and not view.tip_sent and self._estimates.known and lane in self._tap_seconds:
            measured, drafts_blocks = self._estimates.measurements(), lane in self._block_lanes
            self._depth.replan(measured, self._tap_seconds[lane], drafts_blocks=drafts_blocks, has_model=has_model)
        if has_model and self._depth.replaces_model and not self._rests and view.builder is not None:
            view = replace(view, asks=False, draft_after=view.builder.add_lookups)
        moves = self._policy.moves(view)
        self.wake_at = self._policy.wake_at
        return moves

    def _add_drafts(self, view: View, after: TreeToken, drafts: HeadDrafts) -> None:
        """Add the head's new drafts if they follow the tip. Relaxed acceptance may have gone another way."""
        tip = view.tree.tip
        if view.builder is None or tip.parent != after.id or after.verdict is None or tip.token != after.verdict.choice:
            return
        self._arrived, self._silent_tokens = None, 0
        if self._estimates.target.passes:  # The drafts after a prefill include the head's own prefill.
            self._depth.step.add(drafts.seconds / (1 if view.lanes[0].id in self._block_lanes else len(drafts.steps)))
        steps = [[DraftedToken(*each, DraftKind.HEAD) for each in step[: self._candidates]] for step in drafts.steps]
        self._unjudged = deque(step[0].token for step in steps)
        if view.asks and view.builder.chains_only and not (self._depth.replaces_model or self._fixed_depth):
            # A position of a chain has one draft, so the model gets those for which it is likelier to be right.
            least = self._depth.model_hits.value / self._estimates.reliability.trust(DraftKind.HEAD, 0)
            steps = list(takewhile(lambda step: step[0].confidence > least, steps))
        if self._depth.best or self._fixed_depth:
            view.builder.add_head_drafts(steps)

    def head_depth(self, lane: LaneId, rows_to_tip: int) -> int | None:
        if lane not in self._tap_seconds:
            return None
        if self._rests or rows_to_tip * self._tap_seconds[lane] > MAX_PREFILL_TAP_SECONDS:
            return 0
        return self._fixed_depth or self._depth.asked

    def on_lane_opened(self, lane: LaneId, costs: PipelineCosts) -> None:
        if costs.has_head:
            self._tap_seconds[lane] = costs.tap_seconds
            if costs.head_drafts_blocks:
                self._block_lanes.add(lane)
            costs = replace(costs, link_row_seconds=costs.tapped_link_row_seconds)
        self._policy.on_lane_opened(lane, costs)

    def on_head_drafts(self, after: TreeToken | None, drafts: HeadDrafts) -> None:
        self._head_seconds = drafts.seconds
        if after is not None and drafts.steps:
            self._arrived = after, drafts

    def on_verdicts(self, lane: LaneId, rows: Sequence[TreeTokenId | None], time: ComputeTime, now: float) -> None:
        # The estimates describe the pipeline without its head, whose time depends on the depth.
        head_seconds, self._head_seconds = min(self._head_seconds, self._estimates.round_trip(1)), 0.0
        self._policy.on_verdicts(lane, rows, time, now - head_seconds)

    def on_drafted(self, levels: int, seconds: float) -> None:
        self._policy.on_drafted(levels, seconds)

    def on_committed(self, candidates: Sequence[TreeToken], choice: TokenId) -> None:
        self._policy.on_committed(candidates, choice)
        for draft in candidates:
            if draft.rank == 0 and draft.kind is DraftKind.MODEL:
                self._depth.model_hits.judge(draft.token == choice)
        self._silent_tokens += bool(self._depth.asked and self._tap_seconds and not self._rests)
        if self._unjudged or (self._depth.asked and self._silent_tokens > MAX_SILENT_TOKENS):
            is_right = bool(self._unjudged) and self._unjudged.popleft() == choice
            self._depth.hits.judge(is_right)
            if not is_right:
                self._unjudged.clear()
        self._depth.on_committed()

    def drafter_note(self) -> str:
        return self._policy.drafter_note()

    def report(self) -> Mapping[str, float]:
        depth = {"head_depth": self._fixed_depth or self._depth.asked} if self._tap_seconds else {}
        return {**self._policy.report(), **depth}
