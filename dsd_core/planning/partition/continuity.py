"""Keeps a model served while layers move: make before break. Times are in gossip rounds.

A node has no memory for two spans, so it serves nothing while it reloads. An optional move therefore needs a pipeline that
serves meanwhile, and none of whose stages may be about to move too.
"""

from collections.abc import Iterable, Sequence, Set

from dsd_core.membership.record import BetterSplit
from dsd_core.planning.memory.objective import CONTEXT_SLACK
from dsd_core.planning.partition.flow import Connections
from dsd_core.planning.partition.members import SpanHolder
from dsd_core.planning.partition.splits import Split

NOTICE_ROUNDS = 5.0
"""How long a node's proposal must stand before it reloads. Two pipelines that rely on each other have heard of it by then."""


def pauses_model(split: Split, members: Sequence[SpanHolder], num_layers: int) -> bool:
    """Return whether the model is served now, and would not be while the nodes of `split` load their parts."""
    serving = [each for each in members if each.is_serving]
    movers = {each.peer for each in serving if split.spans.get(each.peer, each.span) != each.span}
    if not movers or not _connections(serving, num_layers).has_pipeline:
        return False
    return not _is_served_without(movers, serving, num_layers)


def gain_of(better: Split, present: Split | None) -> BetterSplit:
    """Describe `better` for the owner who decides whether it is worth a pause."""
    if present is None:
        return BetterSplit()
    is_longer = CONTEXT_SLACK * present.context < better.context < float("inf")
    return BetterSplit(round(present.seconds / better.seconds, 1), int(better.context) if is_longer else 0)


class Continuity:
    """Whether one node can reload without a pause of the model. Call `observe` in every round."""

    def __init__(self, num_layers: int) -> None:
        self._num_layers = num_layers
        self._proposal: range | None = None
        self._proposed_at = 0.0
        self.is_needed = False
        """Every pipeline that serves runs through this node, or through another that proposes to move."""
        self.may_reload = True

    def observe(self, me: SpanHolder, members: Sequence[SpanHolder], now: float) -> None:
        if me.next_span is None or me.next_span != self._proposal:
            self._proposal = me.next_span
            self._proposed_at = now
        serving = [each for each in members if each.is_serving]
        movers = {me.peer, *(each.peer for each in serving if each.next_span)}
        is_stage = me.is_serving and me.span in _connections(serving, self._num_layers)
        has_given_notice = now - self._proposed_at >= NOTICE_ROUNDS
        self.is_needed = is_stage and not _is_served_without(movers, serving, self._num_layers)
        self.may_reload = not me.is_serving or (has_given_notice and not self.is_needed)


def _is_served_without(movers: Set[str], serving: Sequence[SpanHolder], num_layers: int) -> bool:
    staying = (each for each in serving if each.peer not in movers and not each.is_leaving)
    return _connections(staying, num_layers).has_pipeline


def _connections(members: Iterable[SpanHolder], num_layers: int) -> Connections:
    return Connections(num_layers, (each.span for each in members))
