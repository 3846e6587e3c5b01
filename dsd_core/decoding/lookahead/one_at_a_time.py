"""One frame at a time, with as many drafts as pay: `blocking` without a length, and what streaming falls back to.

How far it pays to draft is told by the drafter's own confidence in the run (a run ends where one more draft would not gain
what it costs) and by what was measured of drafter, stages, links and text.
"""

from collections.abc import Sequence

from dsd_core.decoding.frames import ComputeTime
from dsd_core.decoding.ids import LaneId, NodeId, TokenId
from dsd_core.decoding.lookahead.best_tree import BestTree
from dsd_core.decoding.lookahead.estimates import Estimates
from dsd_core.decoding.lookahead.in_flight import InFlight
from dsd_core.decoding.lookahead.plan import MOST_NODES, best_blocking
from dsd_core.decoding.lookahead.policy import Blocking, DraftLimit, Lookahead, Move, Propose, Verify, View
from dsd_core.decoding.tree import TreeNode

FIRST_DRAFTS = 4
"""Drafts of a frame before any was timed."""
MOST_OF_BEST = 3
"""The longest run, as a multiple of the best fixed length. Only a drafter that is sure of it gets so far."""
PROBE_AFTER = 64
"""Tokens without a draft after which one is made though none pays: else a drafter could never show that it has become
useful."""


class OneAtATime(Lookahead):
    """Draft, send the tip and its drafts, wait for the verdicts. Who stalls while drafting is not waited for long."""

    def __init__(self, traffic: InFlight, frame_nodes: int = MOST_NODES) -> None:
        self._in_flight = traffic
        self._length = BestLength(traffic.estimates, frame_nodes)
        self._blocking = Blocking(self._length, most=frame_nodes - 1)
        self._tree = BestTree(traffic.estimates.reliability)
        self._most = frame_nodes - 1
        self._drafts_overdue_at = 0.0

    def moves(self, view: View) -> Sequence[Move]:
        self.wake_at = None
        moves = self._blocking.moves(view) or self._without_drafts(view) if view.asks else self._moves_at_hand(view)
        for move in moves:
            match move:
                case Verify():
                    self._in_flight.send(view, view.lanes[0], move.drafts)
                case Propose():
                    self.expect_drafts(view, move.steps)
                    self.wake_at = self._drafts_overdue_at
        return moves

    def _moves_at_hand(self, view: View) -> Sequence[Move]:
        """The tip, and what pays of the drafts that nobody has to be asked for."""
        if view.tip_sent:
            return ()
        estimates = self._in_flight.estimates
        if view.is_prompt or not estimates.known:
            return (Verify(view.lanes[0].id),)
        drafts = self._tree.choose(
            view, self._most, frame_seconds=estimates.round_trip(1), node_seconds=estimates.careful_node_seconds
        )
        return (Verify(view.lanes[0].id, drafts),)

    def expect_drafts(self, view: View, steps: int) -> None:
        """The drafter was asked. It is waited for twice as long as that should take, or as long as a token takes without it.
        Not at all if one draft takes twice as long as a token: it is asked only to see whether that is still so."""
        draft, token = self._in_flight.estimates.draft_seconds, self._in_flight.estimates.round_trip(1)
        self._drafts_overdue_at = view.now + (max(2 * steps * draft, token) if draft <= 2 * token else 0.0)

    def _without_drafts(self, view: View) -> Sequence[Move]:
        """The tip alone, if the drafter has stalled."""
        if not view.drafting or view.tip_sent:
            return ()
        if view.now < self._drafts_overdue_at:
            self.wake_at = self._drafts_overdue_at
            return ()
        return (Verify(view.lanes[0].id),)

    def on_drafted(self, tokens: int, seconds: float) -> None:
        self._in_flight.estimates.on_drafted(1, seconds / max(1, tokens), alone=True)

    def on_verdicts(self, lane: LaneId, nodes: Sequence[NodeId | None], time: ComputeTime, now: float) -> None:
        self._in_flight.answer(lane, nodes, time, now)

    def on_judged(self, candidates: Sequence[TreeNode], choice: TokenId) -> None:
        self._in_flight.estimates.on_judged(candidates, choice)

    def on_committed(self) -> None:
        self._in_flight.estimates.undrafted += 1


class BestLength:
    """As far as pays. A drafter's confidence tells runs apart that any one length takes for alike. Three times the best length
    is the most, and less where its first candidates come true less often than it promises. No frame has more than
    `frame_nodes`."""

    def __init__(self, estimates: Estimates, frame_nodes: int) -> None:
        self._estimates = estimates
        self._longest = frame_nodes - 1

    def next(self) -> DraftLimit:
        if not self._estimates.drafting_known:
            return DraftLimit(min(FIRST_DRAFTS, self._longest))
        best = best_blocking(self._estimates.one_at_a_time())
        if not best.lookahead:
            return DraftLimit(min(self._estimates.undrafted // PROBE_AFTER, 1, self._longest))
        most = max(1.0, MOST_OF_BEST * self._estimates.reliability.of_first_candidates())
        return DraftLimit(min(round(most * best.lookahead), self._longest), best.least)
