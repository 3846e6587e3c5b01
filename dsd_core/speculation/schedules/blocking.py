"""`blocking`, and the rounds of `streaming`: draft, send the tip and its drafts as one frame, and wait for the verdicts
(Leviathan et al., arXiv 2211.17192).

A frame of n rows takes L(n) seconds and is expected to commit 1 + sum of P(x) tokens, over its drafts x. Unless the length is
fixed, `frame_size.py` chooses n. Beside other sessions, such rounds travel in groups that share their passes.
"""

from collections.abc import Sequence

from dsd_core.speculation.costs import PipelineCosts
from dsd_core.speculation.events import DraftKind
from dsd_core.speculation.frames import ComputeTime
from dsd_core.speculation.ids import ROOT, LaneId, TokenId, TreeTokenId
from dsd_core.speculation.schedules.cost_model import MAX_ROWS
from dsd_core.speculation.schedules.draft_queue import DraftQueue
from dsd_core.speculation.schedules.estimates import Estimates
from dsd_core.speculation.schedules.loss_limit import LossLimit
from dsd_core.speculation.schedules.plan import Measurements
from dsd_core.speculation.schedules.planner import Planner
from dsd_core.speculation.schedules.policy import Lookahead, Move, Propose, Verify, View
from dsd_core.speculation.schedules.schedule import Schedule, ScheduleChoice, ScheduleReason
from dsd_core.speculation.tree import TreeToken

FIRST_DRAFTS = 4
"""The longest run of drafts while no costs are known."""
MAX_RUN_FACTOR = 3
"""The longest run, as a multiple of the best fixed length. Only a confident and truthful drafter gets that far."""
MIN_GAIN_RATIO = 1.1
"""The minimum gain of drafts as a multiple of their cost. It is above 1 because costs are measured with noise."""
PROBE_AFTER = 64
"""Tokens without a draft after which one is made to measure the drafter."""
UNEVEN_PASS_SHARE = 0.3
"""The share that a frame of another size adds to a round of chains. The whole group then attends to all its KV cells."""


class BlockingPolicy(Lookahead):
    """Sends `length` drafts per frame, or if that is None as many as pay in frames of up to `max_rows` rows."""

    def __init__(
        self, length: int | None = None, estimates: Estimates | None = None, max_rows: int = MAX_ROWS, candidates: int = 1
    ) -> None:
        """In a group, each position gets up to `candidates` drafts."""
        self._candidates = candidates
        self._length = length
        self._estimates = estimates or Estimates()
        self._max_rows = max_rows
        self.planner = Planner(self._estimates, always_drafts=length is not None)
        self._loss_limit, self._is_staking = LossLimit(), False
        """The request's account, and whether the running draft request is charged to it."""
        self._asked_at_tip = ROOT
        self._priced: tuple[Measurements, float] | None = None
        self._prices: list[float] = []
        """The seconds of rounds of 1, 2, ... rows, for the measurements and the drafting time in `_priced`."""

    def observe(self, view: View) -> None:
        """Advance the planner, and open a new account for a new request."""
        self.planner.observe(view)
        if view.is_prompt and not view.tip_sent:
            self._loss_limit = LossLimit()
        elif not view.tip_sent:
            self._loss_limit.collect(view.tree)

    def settle(self, view: View) -> None:
        self.planner.settle(view)

    def moves(self, view: View) -> Sequence[Move]:
        self.observe(view)
        rounds = view.head.rounds if view.head else self.planner.blocking
        seconds = rounds.token_seconds if self._length is None else 0.0  # No plan describes a fixed length.
        self.choice = ScheduleChoice(Schedule.ROUNDS, seconds, ScheduleReason.BLOCKING)
        return self.round_moves(view)

    def round_moves(self, view: View) -> Sequence[Move]:
        """Return the moves for a view that has been observed."""
        self.wake_at = None
        if view.tip_sent:
            return ()
        if not view.asks:
            return (self.verify(view),)
        proposals = self._propose(view)
        may_wait = not view.is_prompt and view.promised is None
        if (proposals or view.drafting) and may_wait and view.now < self.planner.drafts_overdue_at:
            self.wake_at = self.planner.drafts_overdue_at if self._length is None else None
            return proposals
        return (self.verify(view), *proposals)

    def verify(self, view: View) -> Verify:
        """Send the tip with the drafts that pay. Drafts in the prompt's frame would delay the first token."""
        drafts = self._choose(view) if (view.tree.tip.children or view.draft_after) and not view.is_prompt else ()
        next_drafts = self._next_drafts(view, has_drafts=bool(drafts)) if view.may_send_ahead else None
        if view.promised is not None:
            drafts = view.promised
        self.planner.in_flight.send(view, view.lanes[0], drafts)
        if self._limits_loss:
            self._loss_limit.spend(self._stake(1 + len(drafts)), drafts)
        groups = self.planner.grouped.groups
        wanted_rows = self._wanted_rows(view, len(drafts)) if groups else 0
        return Verify(view.lanes[0].id, drafts, groups, wanted_rows, next_drafts=next_drafts)

    def steady_rows(self, view: View) -> int:
        """Return the rows that a hybrid's rounds should keep on GPUs, or 0. A chain has no siblings to fill a frame with."""
        costs = self._estimates.costs
        if not (costs.rollback_rows and costs.on_gpus) or self._length is not None:
            return 0
        if view.head is not None:
            return 1 + view.head.rounds.lookahead
        return min(self.planner.chain_rows, self._max_rows) if view.asks else 0

    def _propose(self, view: View) -> tuple[Propose, ...]:
        if view.drafting:
            return ()
        end = view.last_forced_token()
        if self.planner.grouped.groups and self._length is None and self._asked_at_tip != view.tree.tip.id:
            while end.children and view.tree[end.children[0]].kind is not DraftKind.HEAD:  # The group drafts anyway.
                end = view.tree[end.children[0]]
        end, looked_up = self._follow_lookups(view, end)
        if not self.planner.may_draft(view):
            return ()
        steps, min_probability = (0, 0.0) if end.expanded or end.children else self._draft_limit()
        steps = max(0, self._affordable(steps, self.planner.measured.draft_seconds) - looked_up)
        if steps and (rows := self._chain_rows or self.steady_rows(view)) > 1:
            steps, min_probability = view.tree.tip.position + rows - 1 - end.position, 0.0
        if (steps := min(steps, view.deepest - end.position)) <= 0:
            return ()
        self.planner.expect_drafts(view, steps)
        self._asked_at_tip, self._is_staking = view.tree.tip.id, self._limits_loss
        if self.planner.grouped.groups:
            candidates = 1 if self._chain_rows else self._candidates
            return (Propose((end.id,), steps, candidates, min_probability, self._estimates.sharing.sessions),)
        return (Propose((end.id,), steps, min_probability=min_probability),)

    @property
    def _limits_loss(self) -> bool:
        """A GPU's rounds hardly cost more than plain ones, and a group's costs are shared."""
        is_cheap = self._estimates.costs.on_gpus or self.planner.grouped.groups
        return self._length is None and self._estimates.known and not is_cheap

    def _stake(self, rows: int, drafting: float = 0.0) -> float:
        """Return what a round of so many rows and seconds of drafting loses if its first draft is wrong, in tokens' time."""
        measured = self.planner.measured
        return (measured.extra(min(rows, len(measured.curve))) + drafting) / measured.plain_seconds

    def _affordable(self, drafts: int, step_seconds: float = 0.0) -> int:
        """Return the most drafts, up to `drafts`, that the request may stake."""
        while self._limits_loss and drafts and self._stake(1 + drafts, drafts * step_seconds) > self._loss_limit.balance:
            drafts -= 1
        return drafts

    def _follow_lookups(self, view: View, end: TreeToken) -> tuple[TreeToken, int]:
        """Extend a leaf by nearly certain lookups, up to the largest frame. Return the new leaf, and the drafts added."""
        if end.children or view.is_prompt or not view.asks or self._length is not None:
            return end, 0
        start, last = end.position, view.tree.tip.position + min(self._max_rows, len(self.planner.grouped.curve)) - 1
        while end.position < last and view.builder is not None and (draft := view.builder.add_sure_lookup(end)):
            end = draft
        return end, end.position - start

    def _draft_limit(self) -> tuple[int, float]:
        """Return the most steps to draft, and the joint probability below which a run stops earlier."""
        if self._length is not None:
            return self._length, 0.0
        estimates, longest = self._estimates, min(self._max_rows, self._estimates.target.max_rows) - 1
        if not estimates.known:
            return min(FIRST_DRAFTS, longest), 0.0
        best = self.planner.blocking if self.planner.blocking.lookahead else self.planner.optimistic
        if not best.lookahead:
            undrafted = estimates.undrafted + 1  # The tip is counted only when this step is settled.
            return min(undrafted // PROBE_AFTER, 1, longest), 0.0
        factor = max(1.0, MAX_RUN_FACTOR * min(estimates.reliability.trust(DraftKind.MODEL, 0), 1.0))
        return min(round(factor * best.lookahead), longest), best.min_probability

    def _choose(self, view: View) -> tuple[TreeTokenId, ...]:
        """Choose the frame's drafts, parents first."""
        if self._length is not None and view.asks:
            return tuple(token.id for token in view.tree.drafts())[: view.free_slots]
        queue = DraftQueue(view.tree, self._estimates.reliability, view.draft_after)
        queue.refresh()
        measured, size = self.planner.grouped, self._estimates.frame_size
        limit = max(0, min(self._length or min(self._max_rows, len(measured.curve)) - 1, view.free_slots))
        limit = self._affordable(limit)
        least = 0.0 if self._length else measured.pipeline_row_seconds * max(size.rate, 1 / measured.plain_seconds) / 2
        agreed = min(self._estimates.sharing.usual_rows, limit + 1) if measured.groups else 0
        agreed = agreed or min(self.steady_rows(view), limit + 1)
        drafts: list[TreeTokenId] = []
        tokens = [1.0]
        is_chain = self._chain_rows > 0

        def is_excluded(token: TreeToken) -> bool:
            return token.position > view.deepest or (is_chain and token.parent != (drafts[-1] if drafts else view.tree.tip.id))

        while len(drafts) < limit and (best := queue.best_unsent(is_excluded)):
            if best.probability < least and len(tokens) >= max(size.usual, agreed):
                break  # Not even a row of half the mean cost would pay.
            queue.take_unsent()
            drafts.append(best.token.id)
            tokens.append(tokens[-1] + best.probability)
        if self._length is not None:
            return tuple(drafts)
        seconds = self._round_seconds(view, min(limit + 1, max(len(tokens), 2 * size.usual)))
        if is_chain:
            seconds = [each if rows == agreed else each * (1 + UNEVEN_PASS_SHARE) for rows, each in enumerate(seconds, start=1)]
        return tuple(drafts[: size.choose(tokens, seconds, measured.new_graph_seconds, agreed) - 1])

    def _round_seconds(self, view: View, most: int) -> list[float]:
        """Return the seconds of rounds of 1 to `most` rows. Each is computed once per plan."""
        measured = self.planner.grouped
        drafting = (view.head.rounds if view.head else self.planner.rounds).drafting_seconds
        if self._priced != (measured, drafting):
            self._priced = measured, drafting
            self._prices = [measured.round_seconds(0.0, drafting) if drafting else measured.plain_seconds]
        for rows in range(len(self._prices) + 1, most + 1):
            self._prices.append(measured.round_seconds(MIN_GAIN_RATIO * measured.extra(rows), drafting))
        return self._prices[:most]

    def on_advertised(self, lane: LaneId, costs: PipelineCosts) -> None:
        self.planner.in_flight.advertised[lane] = costs

    def on_drafted(self, levels: int, seconds: float, host_seconds: float, *, branches: int = 1) -> None:
        is_staking, self._is_staking = self._is_staking, False
        if not self.planner.is_prefilling:
            self._loss_limit.spend(self._stake(1, seconds) if is_staking else 0.0)
        self.planner.on_drafted(levels, seconds, host_seconds, branches)

    def on_verdicts(self, lane: LaneId, rows: Sequence[TreeTokenId | None], time: ComputeTime, now: float) -> None:
        self.planner.in_flight.answer(lane, rows, time, now)

    def on_committed(self, candidates: Sequence[TreeToken], choice: TokenId) -> None:
        self.planner.on_committed(candidates, choice)
        self._loss_limit.on_committed()

    def drafter_note(self) -> str:
        return self.planner.drafter_note()

    # -- groups: sessions that share their passes --------------------------------------------------------------------

    def _wanted_rows(self, view: View, drafts: int) -> int:
        """Return the size that this session would like the frames of its group to have."""
        if not drafts or self._length is not None:
            return 1 + drafts
        if not self._chain_rows:
            return self._estimates.frame_size.usual
        # Chains of one size show nothing about longer ones.
        return 1 + (view.head.rounds if view.head else self.planner.blocking).lookahead

    @property
    def _chain_rows(self) -> int:
        """The rows of the chain that every session of the group should send, or 0 if any tree will do."""
        sharing, grouped, is_free = self._estimates.sharing, self.planner.grouped, self._length is None
        is_wanted = (sharing.wants_chains or self._estimates.costs.prefers_chains) and grouped.groups and is_free
        return min(sharing.usual_rows, self._max_rows, len(grouped.curve)) if is_wanted else 0

    # -- late inputs: a frame that is sent ahead of its tokens (`send_ahead.py`) -------------------------------------

    def _next_drafts(self, view: View, *, has_drafts: bool) -> int | None:
        """Return the drafts of a next frame whose inputs come late, or None if the client's own drafts are likely to win."""
        if self.planner.grouped.groups:
            return None
        if self._length is not None:  # It takes effect only if a head drafts.
            has_other_source = view.asks or (view.builder is not None and view.builder.is_copying())
            return None if has_other_source else self._length
        if view.head is None:
            may_draft = has_drafts or self.planner.blocking.lookahead or self.planner.in_flight.is_drafting
            return None if may_draft else 0
        chain = view.head.rounds
        is_tree_faster = not self._estimates.costs.prefers_chains and self._estimates.frame_size.rate * chain.token_seconds > 1
        if is_tree_faster:
            return None
        return min(chain.lookahead, self._max_rows - 1) or None
