"""Pipelined speculation where the stages' time is precious: draft steps and passes take turns on a device, GPU or cores.

    this device    | tip | d | a | d | b | d | x | d |         d: a draft step; x: the token that replaces a rejected b
    the others           | tip | | a |   | b |   | x |

On a CPU, and in a mixture of experts, a second row costs most of a pass. A frame of its own is then hardly dearer, and does
not delay the verdict before it. That is DSI's own schedule. Only a run of likely drafts gets a larger frame, of a size at
which the measured curve is cheap.

A CPU's pass times vary too much for a timetable, so the next frame leaves when a verdict arrives.
"""

from collections.abc import Sequence

from dsd_core.speculation.schedules.draft_queue import DraftQueue, Prospect
from dsd_core.speculation.schedules.in_flight import StageQueue
from dsd_core.speculation.schedules.plan import MAX_TURN_ROWS, best_turn
from dsd_core.speculation.schedules.planner import Planner
from dsd_core.speculation.schedules.policy import Lookahead, Move, Propose, Verify, View
from dsd_core.speculation.tree import TreeToken

MIN_PROBABILITY = 0.3
"""A less likely draft is not sent, since its pass would delay the token that replaces it."""
MIN_IDLE_TURN = 0.2
"""A further frame is in flight if the slowest stage would otherwise idle for this share of a pass."""
MIN_FORCED_FRAMES = 2
"""The frames in flight that a forced schedule always allows. With one, it would be plain decoding."""
EARLY_SHARE = 0.25
"""The share of a pass by which a draft step is asked for early. On cores it waits for its turn (`worker/cpu_turns.py`)."""


class TakingTurns(Lookahead):
    """Sends runs of up to `max_rows` rows."""

    def __init__(self, planner: Planner, candidates: int, max_rows: int) -> None:
        self._planner = planner
        self._estimates = planner.estimates
        self._candidates = candidates
        self._max_rows = min(max_rows, MAX_TURN_ROWS)

    def moves(self, view: View) -> Sequence[Move]:
        self.wake_at, stage = None, self._planner.in_flight.stages[view.lanes[0].id]
        queue = DraftQueue(view.tree, self._estimates.reliability, view.add_free_drafts)
        queue.refresh()
        sent, moves = set[int](), list[Move]()
        if not view.tip_sent:
            stage.abandon(view.now)

        def is_done(token: TreeToken) -> bool:
            return token.position > view.deepest or view.is_sent(token.id) or token.id in sent

        while first := queue.best_unsent(is_done) if sent or view.tip_sent else Prospect(view.tree.tip, 1.0):
            is_tip = first.token.id == view.tree.tip.id
            if not is_tip and (first.probability < MIN_PROBABILITY or not view.has_capacity(len(sent) + 1)):
                break
            run, rows = self._plan_frame(view, first, view.free_slots - len(sent) + (not view.tip_sent))
            if rows > len(run) and (not view.drafting or view.now < self._planner.drafts_overdue_at):
                proposals = self._draft(view, run[-1], rows - len(run), is_awaited=is_tip)
                if not (proposals or view.drafting):
                    return moves
                if view.now < self._planner.drafts_overdue_at:
                    self.wake_at = self._planner.drafts_overdue_at
                    return [*moves, *proposals]
                return [*moves, self._send(view, run), *proposals]
            if not is_tip and not self._may_send(view, stage):
                return moves
            moves.append(self._send(view, run[:rows]))
            sent.update(token.id for token in run[:rows])

        leaf = queue.best_end(lambda token: token.expanded or token.position >= view.deepest)
        if leaf and leaf.probability >= MIN_PROBABILITY and self._planner.may_draft(view):
            moves += self._draft(view, leaf.token, 1, is_awaited=view.is_prompt)
        return moves

    def _may_send(self, view: View, stage: StageQueue) -> bool:
        """Whether a frame of drafts may leave. If it may later, even without a verdict, set `wake_at`.

        A CPU's passes vary too much to go by the clock. There each verdict makes way for a frame, as in TCP.
        """
        if self._estimates.costs.drafts_on_gpu:
            self.wake_at = stage.free_at if view.now < stage.free_at else None
            return self.wake_at is None
        if self._planner.is_forced and stage.awaited < MIN_FORCED_FRAMES:
            return True
        return stage.awaited < self._estimates.round_trip(1) / self._estimates.service(1) - MIN_IDLE_TURN

    def _plan_frame(self, view: View, first: Prospect, free_rows: int) -> tuple[list[TreeToken], int]:
        """Return the likeliest run of tokens from `first` on, and the rows of its frame, for which it may need more drafts.

        The KV caches have capacity for `free_rows` rows, of which an unsent tip is one.
        A GPU's frame waits for no drafts, since it would lose the graph that passes of one row replay.
        """
        measured, belief = self._planner.measured, self._estimates.reliability.belief
        most = min(self._max_rows, len(measured.curve), view.deepest - first.token.position + 1, free_rows)
        run, beliefs = [first.token], list[float]()
        while len(run) <= most:
            view.add_free_drafts(run[-1])
            if (child := max((view.tree[each] for each in run[-1].children), key=belief, default=None)) is None:
                break
            run.append(child)
            beliefs.append(belief(child))
        can_grow = self._planner.stalls_target and not run[-1].expanded and self._planner.may_draft(view)
        most = max(1, most if can_grow else min(most, len(run)))
        rows = best_turn(measured, beliefs, first.probability, most)[1]
        if self._planner.is_forced and measured.device_share == 1 and len(self._estimates.costs.stages) == 1:
            rows = max(rows, min(most, 2))  # A lone stage leaves the drafter no turn, unless its frame waits for a draft.
        return run, rows

    def _draft(self, view: View, parent: TreeToken, levels: int, *, is_awaited: bool = False) -> list[Propose]:
        """Ask for drafts once the drafter's device is idle, or at once if the tip waits for them."""
        if view.drafting:
            return []
        in_flight, lane = self._planner.in_flight, view.lanes[0].id
        if not self._estimates.leads_on_cores:
            free_at = begins = in_flight.device_idle(lane, view.now)[0]
        else:
            free_at = in_flight.device_free_at
            begins = free_at - EARLY_SHARE * self._estimates.device_turn(1)[1]
            stage = in_flight.stages[lane]
            is_verdict_near = stage.first_due < max(free_at, view.now) + self._estimates.draft_seconds / 2
            if is_verdict_near and not (is_awaited or self._may_send(view, stage)):
                return []  # If it is a rejection, the next tip would wait for this step.
        if begins > view.now and not is_awaited:
            self.wake_at = begins
            return []
        self._planner.expect_drafts(view, levels, delay=max(0.0, free_at - view.now), after=parent)
        return [Propose((parent.id,), levels, self._candidates, MIN_PROBABILITY if levels > 1 else 0.0)]

    def _send(self, view: View, run: Sequence[TreeToken]) -> Verify:
        drafts = tuple(token.id for token in run if token.id != view.tree.tip.id)
        self._planner.in_flight.send(view, view.lanes[0], drafts)
        return Verify(view.lanes[0].id, drafts)
