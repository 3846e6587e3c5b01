"""`blocking`, and the fallback of `streaming`: draft, send the tip and its drafts as one frame, and wait for the verdicts
(Leviathan et al., arXiv 2211.17192).

A frame of n rows takes L(n) seconds and is expected to commit 1 + sum of P(x) tokens, over its drafts x. Unless the length is
fixed, `frame_size.py` chooses n. Beside other sessions, such rounds travel in groups that share their passes.
"""

from collections.abc import Sequence
from math import inf

from dsd_core.decoding.costs import PipelineCosts
from dsd_core.decoding.events import DraftKind
from dsd_core.decoding.frames import ComputeTime
from dsd_core.decoding.ids import ROOT, LaneId, TokenId, TreeTokenId
from dsd_core.decoding.lookahead.cost_model import MAX_ROWS
from dsd_core.decoding.lookahead.draft_queue import DraftQueue
from dsd_core.decoding.lookahead.drafter_note import DrafterUse
from dsd_core.decoding.lookahead.drafter_prefill import MAX_CATCH_UP, DrafterPrefill
from dsd_core.decoding.lookahead.estimates import Estimates
from dsd_core.decoding.lookahead.in_flight import InFlight
from dsd_core.decoding.lookahead.loss_limit import LossLimit
from dsd_core.decoding.lookahead.plan import Plan, best_blocking, best_rounds, best_turn, plan
from dsd_core.decoding.lookahead.policy import Lookahead, Move, Propose, Verify, View
from dsd_core.decoding.tree import TreeToken

FIRST_DRAFTS = 4
"""The longest run of drafts while no costs are known."""
MAX_RUN_FACTOR = 3
"""The longest run, as a multiple of the best fixed length. Only a confident and truthful drafter gets that far."""
MIN_GAIN_RATIO = 1.1
"""The minimum gain of drafts as a multiple of their cost. It is above 1 because costs are measured with noise."""
PROBE_AFTER, PROBE_SHARE = 64, 0.015
"""Tokens without a draft after which one is made to measure the drafter, and the share of that time that its prefill gets."""
TEXT_SPREAD = 0.07
"""How much the acceptance rate varies between texts. An idle drafter is judged by a rate that is higher by this much."""
MAX_TTFT_SHARE, MAX_TTFT_DELAY = 0.15, 0.1
"""The share by which speculation may raise TTFT, or else the seconds, if they are fewer than the round trip that it saves."""
UNEVEN_PASS_SHARE = 0.3
"""What a frame of another size adds to a round where stages want chains. The whole group then attends to all its KV cells."""
REPLAN_SECONDS = 0.05
"""The shortest time between two plans, which keeps planning below 1 % of a core."""


class OneAtATime(Lookahead):
    """Sends `length` drafts per frame, or if that is None as many as pay in frames of up to `max_rows` rows."""

    def __init__(
        self, length: int | None = None, estimates: Estimates | None = None, max_rows: int = MAX_ROWS, candidates: int = 1
    ) -> None:
        """In a group, each position gets up to `candidates` drafts."""
        self._candidates = candidates
        self._length = length
        self._estimates = estimates or Estimates()
        self._max_rows = max_rows
        self.in_flight = InFlight(self._estimates)
        self.drafts_overdue_at = 0.0
        self._prefill, self._use = DrafterPrefill(), DrafterUse()
        self._loss_limit, self._is_staking = LossLimit(), False
        """The request's account, and whether the running draft request is charged to it."""
        self._is_catching_up = False
        """Whether the latest draft request includes tokens that lookups had drafted, and so takes longer than a step."""
        self.is_prefilling = False
        """Whether the latest draft request includes a prefill, so that its duration says nothing about draft steps."""
        self._replan_at, self._asked_at_tip = 0.0, ROOT
        self._replan(has_drafter=True)
        self.plan = Plan(threshold=1.0, first_threshold=0.0, frame_rows=1)  # Until costs are known, send the tip alone.

    def observe(self, view: View) -> None:
        """Advance the clock, and update the plans if they are old."""
        self.in_flight.observe(view)
        if not view.is_prompt:
            self._estimates.unread = self._prefill.unread(view)
        elif not view.tip_sent:
            self._estimates.begin_request(has_drafter=view.asks)
            self._loss_limit, self._use, self._replan_at = LossLimit(), DrafterUse(), view.now
            self._prefill.begin_request(view, self._estimates.unread)
        if view.now >= self._replan_at and self._estimates.known:
            self._replan_at = view.now if view.is_prompt else view.now + REPLAN_SECONDS
            self._replan(has_drafter=view.asks)

    def _replan(self, *, has_drafter: bool) -> None:
        self.measured = self._estimates.measurements(has_drafter=has_drafter)
        self.grouped = self._estimates.in_groups(self.measured)
        """The measurements for rounds, which differ from `measured` if there are sessions to form groups with."""
        self.plan, self.blocking = plan(self.measured), best_blocking(self.grouped)
        foresees = self.measured.device_share and not self.stalls_target and not self.grouped.groups
        self.rounds = best_rounds(self.measured) if foresees else self.blocking
        self._optimistic, self._hopeful = self.blocking, self._estimates.measurements(optimism=TEXT_SPREAD)
        if not self.blocking.lookahead or self.stalls_target:
            self._optimistic = best_blocking(self._estimates.in_groups(self._hopeful))

    def moves(self, view: View) -> Sequence[Move]:
        self.wake_at = None
        self.observe(view)
        if view.tip_sent:
            return ()
        proposals = self._propose(view)
        if (proposals or view.drafting) and not view.is_prompt and view.now < self.drafts_overdue_at:
            self.wake_at = self.drafts_overdue_at if self._length is None else None
            return proposals
        return (self.verify(view), *proposals)

    def verify(self, view: View) -> Verify:
        """Send the tip with the drafts that pay. Drafts in the prompt's frame would delay the first token."""
        drafts = self._choose(view) if (view.tree.tip.children or view.draft_after) and not view.is_prompt else ()
        self.in_flight.send(view, view.lanes[0], drafts)
        if self._limits_loss:
            self._loss_limit.spend(self._stake(1 + len(drafts)), drafts)
        wanted_rows = self._estimates.frame_size.usual if drafts and self._length is None else 1 + len(drafts)
        if self._chain_rows and drafts:  # Chains of one size show nothing about longer ones.
            wanted_rows = 1 + self.blocking.lookahead
        return Verify(view.lanes[0].id, drafts, self.grouped.groups, wanted_rows if self.grouped.groups else 0)

    @property
    def _chain_rows(self) -> int:
        """The rows of the chain that every session of the group should send, or 0 if any tree will do."""
        sharing, is_free = self._estimates.sharing, self._length is None
        is_wanted = (sharing.wants_chains or self._estimates.costs.prefers_chains) and self.grouped.groups and is_free
        return min(sharing.usual_rows, self._max_rows, len(self.grouped.curve)) if is_wanted else 0

    def _propose(self, view: View) -> tuple[Propose, ...]:
        if view.drafting:
            return ()
        end = view.last_forced_token()
        if self.grouped.groups and self._length is None and self._asked_at_tip != view.tree.tip.id:
            while end.children and view.tree[end.children[0]].kind is not DraftKind.HEAD:  # The group drafts anyway.
                end = view.tree[end.children[0]]
        end, looked_up = self._follow_lookups(view, end)
        if not self.may_draft(view):
            return ()
        steps, min_probability = (0, 0.0) if end.expanded or end.children else self._draft_limit()
        steps = max(0, self._affordable(steps, self.measured.draft_seconds) - looked_up)
        if steps and self._chain_rows > 1:
            steps, min_probability = view.tree.tip.position + self._chain_rows - 1 - end.position, 0.0
        if (steps := min(steps, view.deepest - end.position)) <= 0:
            return ()
        self.expect_drafts(view, steps)
        self._asked_at_tip, self._is_staking = view.tree.tip.id, self._limits_loss
        if self.grouped.groups:
            candidates = 1 if self._chain_rows else self._candidates
            return (Propose((end.id,), steps, candidates, min_probability, self._estimates.sharing.sessions),)
        return (Propose((end.id,), steps, min_probability=min_probability),)

    @property
    def _limits_loss(self) -> bool:
        """A GPU's rounds hardly cost more than plain ones, and a group's costs are shared."""
        return self._length is None and self._estimates.known and not (self._estimates.costs.on_gpus or self.grouped.groups)

    def _stake(self, rows: int, drafting: float = 0.0) -> float:
        """Return what a round of so many rows and seconds of drafting loses if its first draft is wrong, in tokens' time."""
        return (self.measured.extra(min(rows, len(self.measured.curve))) + drafting) / self.measured.plain_seconds

    def _affordable(self, drafts: int, step_seconds: float = 0.0) -> int:
        """Return the most drafts, up to `drafts`, that the request may stake."""
        while self._limits_loss and drafts and self._stake(1 + drafts, drafts * step_seconds) > self._loss_limit.balance:
            drafts -= 1
        return drafts

    def _follow_lookups(self, view: View, end: TreeToken) -> tuple[TreeToken, int]:
        """Extend a leaf by nearly certain lookups, up to the largest frame. Return the new leaf, and the drafts added."""
        if end.children or view.is_prompt or not view.asks or self._length is not None:
            return end, 0
        start, last = end.position, view.tree.tip.position + min(self._max_rows, len(self.grouped.curve)) - 1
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
        best = self.blocking if self.blocking.lookahead else self._optimistic
        if not best.lookahead:
            return min(estimates.undrafted // PROBE_AFTER, 1, longest), 0.0
        factor = max(1.0, MAX_RUN_FACTOR * min(estimates.reliability.trust(DraftKind.MODEL, 0), 1.0))
        return min(round(factor * best.lookahead), longest), best.min_probability

    def _choose(self, view: View) -> tuple[TreeTokenId, ...]:
        """Choose the frame's drafts, parents first."""
        if self._length is not None and view.asks:
            return tuple(token.id for token in view.tree.drafts())[: view.free_slots]
        queue = DraftQueue(view.tree, self._estimates.reliability, view.draft_after)
        queue.refresh()
        measured, size = self.grouped, self._estimates.frame_size
        limit = max(0, min(self._length or min(self._max_rows, len(measured.curve)) - 1, view.free_slots))
        limit = self._affordable(limit)
        least = 0.0 if self._length else measured.pipeline_row_seconds * max(size.rate, 1 / measured.plain_seconds) / 2
        agreed = min(self._estimates.sharing.usual_rows, limit + 1) if measured.groups else 0
        drafts, tokens = list[TreeTokenId](), [1.0]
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
        drafting, sizes = self.rounds.drafting_seconds, range(2, min(limit + 1, max(len(tokens), 2 * size.usual)) + 1)
        seconds = [measured.round_seconds(0.0, drafting) if drafting else measured.plain_seconds]
        seconds += [measured.round_seconds(MIN_GAIN_RATIO * measured.extra(rows), drafting) for rows in sizes]
        if is_chain:
            seconds = [each * (1 + UNEVEN_PASS_SHARE * (rows != agreed)) for rows, each in enumerate(seconds, start=1)]
        return tuple(drafts[: size.choose(tokens, seconds, measured.new_graph_seconds, agreed) - 1])

    def raises_ttft(self, view: View, sharing: float) -> bool:
        """Whether work that competes so strongly with the prefill would delay the first token noticeably."""
        rows, estimates = len(view.tree.tokens), self._estimates
        allowed = max(MAX_TTFT_SHARE * estimates.round_trip(rows), min(estimates.round_trip(1), MAX_TTFT_DELAY))
        return sharing * estimates.target.seconds(rows) > allowed

    @property
    def stalls_target(self) -> bool:
        """Whether the drafter's prefill keeps a stage waiting. A GPU is done with it in a few passes' time."""
        return self._estimates.shares_device and not self._estimates.costs.drafts_on_gpu

    def is_idle_during_prefill(self, view: View) -> bool:
        """Whether the drafter's cores are done with the prompt while a later stage is not, judging by its progress."""
        if not (view.asks and self._estimates.leads_on_cores):
            return False
        return self._prefill.is_first_stage_done(view, self.measured.bottleneck_share / self._estimates.device_share)

    def may_draft(self, view: View) -> bool:
        """A prefill that stalls the target must not raise TTFT, and must be expected to pay."""
        estimates, unseen = self._estimates, self._prefill.unread(view)
        if not view.asks or not self.stalls_target:
            return view.asks
        if view.is_prompt:
            is_harmless = self.is_idle_during_prefill(view) or not self.raises_ttft(view, estimates.device_share)
            return self._length is None and is_harmless
        if unseen < MAX_CATCH_UP or self._length is not None:
            return True
        plain = self.measured.plain_seconds
        saved = plain - min(self._optimistic.token_seconds, best_turn(self._hopeful)[0])
        gain = saved * view.remaining + PROBE_SHARE * plain * estimates.undrafted
        prefill_seconds = unseen * estimates.draft_share * estimates.drafter_slowness * self.measured.pipeline_row_seconds
        self._use.is_prefill_refused = gain <= prefill_seconds
        return not self._use.is_prefill_refused

    def expect_drafts(self, view: View, steps: int, delay: float = 0.0, after: TreeToken | None = None) -> None:
        """Wait for the drafter twice the predicted time of `steps`, or one round trip if that is longer. Do not wait for its
        prefill, for a drafter that is slower than the target, or for a probe on other cores. A fixed length always waits.

        The drafter's device is busy for another `delay` seconds. The drafts follow `after`, or else the tip.
        """
        draft, trip, tip = self._estimates.draft_seconds, self._estimates.round_trip(1), (after or view.tree.tip).position
        self._is_catching_up = after is not None and tip > self._prefill.drafted_to + 1
        self.is_prefilling = not self.is_prefilling and not -MAX_ROWS <= tip - self._prefill.drafted_to < MAX_CATCH_UP
        is_needless = not self.rounds.lookahead and not self.stalls_target
        patience = 0.0 if self.is_prefilling or draft > trip or is_needless else max(2 * steps * draft, trip)
        self.drafts_overdue_at = view.now + patience + delay * bool(patience) if self._length is None else inf
        self._prefill.drafted_to, self.in_flight.is_drafting = tip + steps, True
        self.in_flight.is_disturbed = self.is_prefilling and self.stalls_target

    def on_lane_opened(self, lane: LaneId, costs: PipelineCosts) -> None:
        self.in_flight.advertised[lane] = costs

    def on_drafted(self, levels: int, seconds: float, *, branches: int = 1) -> None:
        is_staking, self._is_staking = self._is_staking, False
        if not self.is_prefilling:
            self._loss_limit.spend(self._stake(1, seconds) * is_staking)
            self._estimates.on_drafted(branches, seconds / max(1, levels), is_upper_bound=self._is_catching_up)

    def on_verdicts(self, lane: LaneId, rows: Sequence[TreeTokenId | None], time: ComputeTime, now: float) -> None:
        self.in_flight.answer(lane, rows, time, now)

    def on_committed(self, candidates: Sequence[TreeToken], choice: TokenId) -> None:
        self._estimates.on_committed(candidates, choice)
        self._loss_limit.on_committed(candidates, choice)
        self._use.on_committed(candidates)

    def drafter_note(self) -> str:
        return self._use.note(self._estimates)
