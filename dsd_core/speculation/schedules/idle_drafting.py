"""Speculation in rounds for a drafter that shares a stage's GPU. It drafts while the other machines compute.

    this GPU    | pass | drafts . . . | pass | drafts . . . | d d | pass |         d: after a token that was not foreseen
    the others  |      | pass         |      | pass         |     |      | pass

The verdicts are still unknown then, so it drafts after their likeliest outcomes: a further branch costs a GPU almost nothing.
If one of them comes true, the next frame leaves at once. Pipelining would put drafts beside every pass, and slow it down.
"""

from collections.abc import Sequence

from dsd_core.speculation.drafting.contexts import MAX_CONTEXTS
from dsd_core.speculation.schedules.blocking import BlockingPolicy
from dsd_core.speculation.schedules.draft_queue import DraftQueue, Prospect
from dsd_core.speculation.schedules.policy import Lookahead, Move, Propose, View

MIN_PROBABILITY = 0.04
"""A less likely token is not drafted after, even by an idle GPU. Each branch costs the CPU a row of logits at every level.
Simulated, twice this halves those rows, but makes a token take 2 to 3 % longer."""
MAX_BRANCH_SHARE = 0.15
"""The most that a branch is taken to add to a step. A higher estimate would never be corrected, since no branch would pay."""
MAX_IDLE_LEVELS = 3
"""The most levels of a request to an idle GPU. Only first candidates grow within one, and the next may choose better leaves."""
MAX_OTHER_SESSIONS = 0.5
"""The mean number of other sessions at a stage beyond which the GPU is taken to be never idle."""
HOLD_FACTOR = 1.3
"""How many times its cost a draft must gain for the tip to wait for it. An idle GPU would make it later for free."""


class IdleDrafting(Lookahead):
    """Decides when to draft. `rounds` chooses each frame's drafts."""

    def __init__(self, rounds: BlockingPolicy, candidates: int, max_rows: int) -> None:
        self._rounds = rounds
        self._planner, self._estimates = rounds.planner, rounds.planner.estimates
        self._candidates = candidates
        self._max_rows = max_rows
        self._branches = 1

    def _prefilled_at(self, view: View) -> float:
        return self._planner.in_flight.stages[view.lanes[0].id].free_at

    def take_branches(self) -> int:
        """Return the number of branches of the request that has just ended."""
        branches, self._branches = self._branches, 1
        return branches

    def moves(self, view: View) -> Sequence[Move]:
        self.wake_at, planner = None, self._planner
        if view.is_prompt:
            return self._prefill_in_turn(view)
        if view.tip_sent:
            return self._draft_while_idle(view)
        least = min(HOLD_FACTOR * planner.rounds.min_probability, 1.0)  # A tip without drafts always gets one.
        deepest = min(view.deepest, view.tree.tip.position + min(self._max_rows, len(planner.measured.curve)) - 1)
        if rows := self._rounds.steady_rows(view):
            least, deepest = 0.0, min(deepest, view.tree.tip.position + rows - 1)
        if leaves := self._leaves(view, deepest, least, least / 2):
            levels = min(max(2 * planner.rounds.lookahead, 1), deepest - max(leaf.token.position for leaf in leaves))
            proposals = [] if view.drafting else [self._propose(view, leaves, levels, least)]
            if view.now < planner.drafts_overdue_at:
                self.wake_at = planner.drafts_overdue_at
                return proposals
            return [self._rounds.verify(view), *proposals]
        return [self._rounds.verify(view), *self._draft_while_idle(view)]

    def _prefill_in_turn(self, view: View) -> list[Move]:
        """Send the prompt, and let the drafter prefill it while the later stages finish theirs."""
        moves: list[Move] = [] if view.tip_sent else [self._rounds.verify(view)]
        if view.now < self._prefilled_at(view):
            self.wake_at = self._prefilled_at(view)
        elif not view.drafting:
            deepest = min(view.deepest, view.last_forced_token().position + 1)
            if leaves := self._leaves(view, deepest, MIN_PROBABILITY, MIN_PROBABILITY):
                moves.append(self._propose(view, leaves, MAX_IDLE_LEVELS, 0.0))
        return moves

    def _draft_while_idle(self, view: View) -> list[Propose]:
        if view.drafting or self._planner.measured.other_sessions > MAX_OTHER_SESSIONS:
            return []
        begins, ends = self._planner.in_flight.device_idle(view.lanes[0].id, view.now)
        if ends - begins < self._estimates.draft_seconds / 2 or not self._estimates.drafter.passes:
            return []
        if begins > view.now:
            self.wake_at = begins
            return []
        leaves = self._leaves(view, view.deepest, MIN_PROBABILITY, MIN_PROBABILITY)
        levels = round((ends - begins) / self._estimates.drafter.seconds(len(leaves))) if leaves else 0
        return [self._propose(view, leaves, min(levels, MAX_IDLE_LEVELS), 0.0)] if levels else []

    def _leaves(self, view: View, deepest: int, first: float, others: float) -> list[Prospect]:
        """Return the likeliest leaves of at least the probability `others`, or none if their sum is below `first`.

        Each further leaf must also gain more than the others lose by the longer step.
        """
        queue, leaves = DraftQueue(view.tree, self._estimates.reliability, view.draft_after), list[Prospect]()
        view.last_forced_token()
        queue.refresh()
        step = self._estimates.drafter.seconds
        branch_share = min((step(MAX_CONTEXTS) / step(1) - 1) / (MAX_CONTEXTS - 1), MAX_BRANCH_SHARE)
        while len(leaves) < MAX_CONTEXTS:
            leaf = queue.best_end(lambda token: token.expanded or token.position >= deepest)
            if leaf is None or leaf.probability < max(others, branch_share * sum(each.probability for each in leaves)):
                break
            queue.take_end()
            leaves.append(leaf)
        return leaves if sum(leaf.probability for leaf in leaves) >= first else []

    def _propose(self, view: View, leaves: Sequence[Prospect], levels: int, least: float) -> Propose:
        levels = min(levels, view.deepest - max(leaf.token.position for leaf in leaves))
        self._branches = len(leaves)
        self._planner.expect_drafts(view, levels)
        least = min(least / sum(leaf.probability for leaf in leaves), 1.0)
        return Propose(tuple(leaf.token.id for leaf in leaves), levels, self._candidates, least)
