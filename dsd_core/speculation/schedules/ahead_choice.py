"""Chooses between the client's own schedule and a node that decodes ahead, by their predicted times per token."""

from dataclasses import replace
from math import ceil

from dsd_core.speculation.schedules.ahead_plan import NODE_ACCEPTANCE, NODE_ROUND_SECONDS, seconds_on_node
from dsd_core.speculation.schedules.blocking import PROBE_AFTER
from dsd_core.speculation.schedules.planner import PROBE_SHARE, Planner
from dsd_core.speculation.schedules.policy import Verify, View
from dsd_core.speculation.schedules.schedule import Schedule, ScheduleChoice, ScheduleReason

MIN_AHEAD_SPEEDUP = 1.1
"""The predicted gain that a node needs over a client that drafts. A node lacks the caller's draft cache and the grammar's
forced tokens, which no prediction credits."""
PROBE_TOKENS = 2
"""The tokens between two runs for which the client drafts, to learn whether its draft model has begun to pay."""


class AheadChoice:
    """Decides for one session. While a node decodes ahead, the client learns nothing about its own drafts."""

    def __init__(self, planner: Planner) -> None:
        self._planner = planner
        self._estimates = planner.estimates
        self._probe = range(0)
        """The positions of the tips that follow the latest run, if that is limited."""

    def choose(self, view: View, own: ScheduleChoice) -> ScheduleChoice:
        """Return the choice to decode ahead if that is predicted to beat `own`, and otherwise `own`."""
        if view.is_prompt and not view.tip_sent:
            self._probe = range(0)
        if not self._estimates.known or view.tree.tip.position in self._probe:
            return own
        seconds = self._node_seconds(view)
        if self._margin(view, own) * seconds >= self._own_seconds(view, own):
            return own
        return ScheduleChoice(Schedule.AHEAD, seconds, ScheduleReason.FASTEST)

    def moves(self, view: View, choice: ScheduleChoice) -> tuple[Verify, ...]:
        """Grant a run with the next tip. Drafts that are in flight have their verdicts first."""
        if view.tip_sent:
            return ()
        self._planner.in_flight.send(view, view.lanes[0], ())
        tokens = view.remaining - 1
        if view.asks and self._estimates.costs.node_draft_seconds is None:
            tokens = min(tokens, self._tokens_between_probes(choice.token_seconds))
            self._estimates.undrafted += tokens
            next_tip = view.tree.tip.position + 1 + tokens
            self._probe = range(next_tip, next_tip + PROBE_TOKENS)
        return (Verify(view.lanes[0].id, ahead_tokens=tokens),)

    def _node_seconds(self, view: View) -> float:
        costs, measured = self._estimates.costs, self._planner.grouped
        # The rate of lookups or of a head says nothing about a draft model.
        with_model = measured if view.asks else replace(measured, acceptance=NODE_ACCEPTANCE)
        seconds = seconds_on_node(with_model, costs.node_draft_seconds, has_head=costs.has_head and view.head is None)
        if not view.asks and view.head is None:  # The node looks up the same prompt, which takes no draft step.
            return min(seconds, seconds_on_node(measured, 0.0, has_head=False))
        if view.head is None or not view.head.rounds.round_seconds:
            return seconds
        rounds = view.head.rounds
        on_node = max(rounds.round_seconds - measured.network_seconds, measured.curve[0]) + NODE_ROUND_SECONDS
        return min(seconds, rounds.token_seconds * on_node / rounds.round_seconds)

    def _own_seconds(self, view: View, own: ScheduleChoice) -> float:
        """The node is predicted in rounds, so the client gets the same credit, or a near one would seem slower than it is.

        A drafter that would pay on a slightly easier text goes on drafting.
        """
        rounds = view.head.rounds if view.head else self._planner.optimistic
        return min(own.token_seconds, rounds.token_seconds) if rounds.lookahead else own.token_seconds

    def _margin(self, view: View, own: ScheduleChoice) -> float:
        has_useless_drafter = view.asks and own.schedule is Schedule.PLAIN and not self._planner.grouped.groups
        return 1.0 if has_useless_drafter else MIN_AHEAD_SPEEDUP

    def _tokens_between_probes(self, token_seconds: float) -> int:
        """Return the length of a run that makes the round trips of a probe negligible."""
        probe_seconds = (1 + PROBE_TOKENS) * self._planner.measured.network_seconds
        return max(PROBE_AFTER, ceil(probe_seconds / (PROBE_SHARE * token_seconds)))
