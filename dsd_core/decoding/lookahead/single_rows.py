"""Pipelined speculation in frames of one row, for a drafter that shares a stage's GPU.

    this GPU    | tip | d | a | d | b | d | x | d |         d: a draft step; x: the token that replaces a rejected b
    the others        | tip | | a |   | b |   | x |

In a mixture of experts a second row costs half a pass, so a frame of its own is hardly dearer, and it does not delay the
verdict before it. The machines then work at once, every pass replays its graph, and the drafter computes one row per token.
"""

from collections.abc import Sequence

from dsd_core.decoding.ids import TreeTokenId
from dsd_core.decoding.lookahead.draft_queue import DraftQueue
from dsd_core.decoding.lookahead.estimates import Estimates
from dsd_core.decoding.lookahead.one_at_a_time import OneAtATime
from dsd_core.decoding.lookahead.policy import Lookahead, Move, Propose, Verify, View

MIN_PROBABILITY = 0.3
"""A less likely draft is not sent, since its pass would delay the token that replaces it."""


class SingleRows(Lookahead):
    """Lets passes and draft steps take turns on the GPU. `rounds` keeps the estimates, and tracks frames and the drafter."""

    def __init__(self, rounds: OneAtATime, estimates: Estimates, candidates: int) -> None:
        self._rounds = rounds
        self._estimates = estimates
        self._candidates = candidates

    def moves(self, view: View) -> Sequence[Move]:
        in_flight, lane = self._rounds.in_flight, view.lanes[0]
        stage, moves = in_flight.stages[lane.id], list[Move]()
        queue = DraftQueue(view.tree, self._estimates.reliability, view.draft_after)
        queue.refresh()
        self.wake_at = None

        best = queue.best_unsent(lambda token: token.position > view.deepest or view.is_sent(token.id))
        is_likely = best is not None and best.probability >= MIN_PROBABILITY and view.has_capacity(1)
        if not view.tip_sent:
            stage.abandon(view.now)
            moves.append(self._rounds.verify(view) if view.last_forced_token().id != view.tree.tip.id else self._send(view))
        elif best is not None and is_likely and view.now >= stage.free_at:
            moves.append(self._send(view, best.token.id))
            is_likely = False
        if is_likely:
            self.wake_at = stage.free_at
            return moves

        leaf = queue.best_end(lambda token: token.expanded or token.position >= view.deepest)
        if view.drafting or leaf is None or leaf.probability < MIN_PROBABILITY:
            return moves
        begins = in_flight.gpu_idle(lane.id, view.now)[0]
        if begins > view.now:
            self.wake_at = begins
            return moves
        self._rounds.expect_drafts(view, 1)
        return [*moves, Propose((leaf.token.id,), 1, self._candidates)]

    def _send(self, view: View, *drafts: TreeTokenId) -> Verify:
        self._rounds.in_flight.send(view, view.lanes[0], drafts)
        return Verify(view.lanes[0].id, drafts)
