"""One frame in flight, with as many drafts as pay: `blocking` without a length, and the fallback of `streaming`."""

from collections.abc import Sequence

from dsd_core.decoding.costs import PipelineCosts
from dsd_core.decoding.frames import ComputeTime
from dsd_core.decoding.ids import LaneId, TokenId, TreeTokenId
from dsd_core.decoding.lookahead.best_tree import BestTree
from dsd_core.decoding.lookahead.cost_model import MAX_ROWS
from dsd_core.decoding.lookahead.estimates import MIN_SHARING, Estimates
from dsd_core.decoding.lookahead.in_flight import InFlight
from dsd_core.decoding.lookahead.plan import best_blocking, plan
from dsd_core.decoding.lookahead.policy import Blocking, DraftLimit, Lookahead, Move, Verify, View
from dsd_core.decoding.tree import TreeToken

FIRST_DRAFTS = 4
"""The longest run of drafts while no costs are known."""
MAX_RUN_FACTOR = 3
"""The longest run, as a multiple of the best fixed length. Only a confident drafter gets that far."""
PROBE_AFTER = 64
"""Tokens without a draft after which one is made anyway, to measure the drafter."""
TEXT_SPREAD = 0.07
"""How much the acceptance rate varies between texts. An idle drafter is judged by a rate that is higher by this much."""
PROBE_SHARE = 0.015
"""The share of the time without drafts that may be spent on the drafter's prefill for a probe."""
MAX_TTFT_SHARE = 0.15
"""The share by which speculation may raise TTFT at worst."""
MAX_TTFT_DELAY = 0.1
"""Seconds by which it may raise a short TTFT at worst, if they are fewer than the round trip that an early start saves."""
MAX_CATCH_UP = 16
"""From this many unseen tokens on, a request to the drafter counts as a prefill."""


class OneAtATime(Lookahead):
    """Draft, send the tip with its drafts, and wait for the verdicts. A stalled drafter is not waited for."""

    def __init__(self, traffic: InFlight, frame_nodes: int = MAX_ROWS) -> None:
        self._in_flight = traffic
        self._estimates = traffic.estimates
        self._blocking = Blocking(BestLength(traffic.estimates, frame_nodes))
        self._tree = BestTree(traffic.estimates.reliability)
        self._max_rows = frame_nodes
        self._drafts_overdue_at = 0.0
        self._drafted_to = -MAX_CATCH_UP
        """The position up to which the drafter has seen the text."""
        self._is_prefilling = False
        """Whether the latest draft request includes a prefill, so that its duration says nothing about draft steps."""

    def moves(self, view: View) -> Sequence[Move]:
        self.wake_at = None
        self._in_flight.observe(view)
        if view.tip_sent:
            return ()
        proposals = self._blocking.proposal(view) if self._may_draft(view) else ()
        for proposal in proposals:
            self.expect_drafts(view, proposal.steps)
        if (proposals or view.drafting) and not view.is_prompt and view.now < self._drafts_overdue_at:
            self.wake_at = self._drafts_overdue_at
            return proposals
        drafts: tuple[TreeTokenId, ...] = ()
        if self._estimates.known and not view.is_prompt:
            measured = self._estimates.measurements()
            most = min(self._max_rows, len(measured.sizes)) - 1
            drafts = self._tree.choose(view, most, frame_seconds=measured.round_trip_seconds, extra=measured.extra)
        self._in_flight.send(view, view.lanes[0], drafts)
        return (Verify(view.lanes[0].id, drafts), *proposals)

    def _raises_ttft(self, view: View, sharing: float) -> bool:
        """Whether work that competes so strongly with the prefill would delay the first token noticeably."""
        rows, estimates = len(view.tree.tokens), self._estimates
        allowed = max(MAX_TTFT_SHARE * estimates.round_trip(rows), min(estimates.round_trip(1), MAX_TTFT_DELAY))
        return view.is_prompt and sharing * estimates.target.seconds(rows) > allowed

    def _may_draft(self, view: View) -> bool:
        """On shared cores the drafter's prefill stalls the target. It must not raise TTFT, and must be expected to pay."""
        estimates, unseen = self._estimates, view.tree.tip.position - self._drafted_to
        if not view.asks or estimates.drafter_sharing < MIN_SHARING:
            return view.asks
        if view.is_prompt or unseen < MAX_CATCH_UP:
            return not self._raises_ttft(view, estimates.drafter_sharing)
        measured = estimates.optimistic_measurements(TEXT_SPREAD)
        trip, fastest = estimates.round_trip(1), min(best_blocking(measured).seconds_a_token, plan(measured).seconds_a_token)
        probe = PROBE_SHARE * trip * min(estimates.undrafted, 4 * view.remaining)
        gain = max(0.0, trip - fastest) * view.remaining + probe
        return gain > min(unseen, len(view.tree.tokens)) * estimates.draft_share * measured.pipeline_node_seconds

    def expect_drafts(self, view: View, steps: int) -> None:
        """Wait for the drafter twice the predicted time of `steps`, or one round trip if that is longer. Do not wait for its
        prefill, or for a drafter that is slower than the target."""
        draft, trip, tip = self._estimates.draft_seconds, self._estimates.round_trip(1), view.tree.tip.position
        self._is_prefilling = not self._is_prefilling and not -MAX_ROWS <= tip - self._drafted_to < MAX_CATCH_UP
        self._drafts_overdue_at = view.now + (0.0 if self._is_prefilling or draft > trip else max(2 * steps * draft, trip))
        self._drafted_to, self._in_flight.is_drafting = tip + steps, True
        self._in_flight.is_disturbed = self._is_prefilling and self._estimates.drafter_sharing >= MIN_SHARING

    def on_lane_opened(self, lane: LaneId, costs: PipelineCosts) -> None:
        self._in_flight.advertised[lane] = costs

    def on_resumed(self) -> None:
        self._in_flight.stages.clear()
        self._tree, self._is_prefilling = BestTree(self._estimates.reliability), False

    def on_drafted(self, tokens: int, seconds: float) -> None:
        if not self._is_prefilling:
            self._estimates.on_drafted(1, seconds / max(1, tokens), alone=not self._in_flight.load)

    def on_verdicts(self, lane: LaneId, nodes: Sequence[TreeTokenId | None], time: ComputeTime, now: float) -> None:
        self._in_flight.answer(lane, nodes, time, now)

    def on_judged(self, candidates: Sequence[TreeToken], choice: TokenId) -> None:
        self._estimates.on_judged(candidates, choice)

    def on_committed(self) -> None:
        self._estimates.undrafted += 1


class BestLength:
    """Limits a run of drafts by its cost and the drafter's confidence, for frames of at most `frame_nodes` rows."""

    def __init__(self, estimates: Estimates, frame_nodes: int) -> None:
        self._estimates = estimates
        self._longest = frame_nodes - 1

    def next(self) -> DraftLimit:
        estimates, longest = self._estimates, self._longest
        if not estimates.known:
            return DraftLimit(min(FIRST_DRAFTS, longest))
        measured = estimates.measurements()
        best = best_blocking(measured)
        if not best.lookahead:
            # Drafts are the only evidence about a drafter, so a few early misses must not stop it for good.
            margin = max(TEXT_SPREAD, estimates.reliability.acceptance_deviation / 2)
            best = best_blocking(estimates.optimistic_measurements(margin))
        if not best.lookahead:
            return DraftLimit(min(estimates.undrafted // PROBE_AFTER, 1, longest))
        most = max(1.0, MAX_RUN_FACTOR * estimates.reliability.of_first_candidates())
        return DraftLimit(min(round(most * best.lookahead), longest, len(measured.sizes) - 1), best.least)
