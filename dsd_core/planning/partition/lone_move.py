"""The moves that one node makes without any agreement: their spans, and their checks. Times are in gossip rounds."""

from collections.abc import Callable, Sequence

from dsd_core.planning.memory.memory_plan import MemoryPlanner
from dsd_core.planning.partition.flow import Connections
from dsd_core.planning.partition.members import SpanHolder, credible
from dsd_core.planning.partition.placement import (
    LayerClaim,
    OfferedResources,
    better_span,
    choose_span,
    fixed_spans,
    spare_span,
)

REBALANCE_ROUNDS = 60.0
"""The interval between checks for a better span. Two consecutive checks must agree, so a shorter interval would move nodes to
replace peers that are only briefly away."""


class LoneSpans:
    """Finds the span that one node should take if no other node moves."""

    def __init__(self, planner: MemoryPlanner) -> None:
        self._planner = planner
        self._num_layers = planner.num_layers

    def first(self, me: SpanHolder, members: Sequence[SpanHolder], elders: frozenset[str]) -> range:
        """Return the span that the swarm needs most if no other node moves."""
        claimants = (each for each in credible(members) if each.span)
        claims = [LayerClaim(each.peer, each.holding(each.span, self._num_layers), not each.is_serving) for each in claimants]
        return choose_span(self._machine(me), fixed_spans(claims, me.peer, elders))

    def better(self, me: SpanHolder, members: Sequence[SpanHolder]) -> range | None:
        machine = self._machine(me)
        others = [each.holding(each.target, self._num_layers) for each in credible(members) if each.peer != me.peer]
        connections = Connections(self._num_layers, (each.span for each in others))
        if connections.has_pipeline and (me.is_estimated or me.span not in connections):
            return None
        return better_span(machine, machine.holding(me.span), others)

    def replica(self, me: SpanHolder, members: Sequence[SpanHolder]) -> range | None:
        """Return a span that the present stages can use. Their proposals may wait for long, unlike those of unused nodes."""
        others = [each for each in credible(members) if each.peer != me.peer]
        present = Connections(self._num_layers, (each.span for each in others))
        spans = ((each, each.target if each.span not in present else each.span) for each in others)
        return spare_span(self._machine(me), [each.holding(span, self._num_layers) for each, span in spans])

    def at_end(self, reach: bytes, *, with_head: bool) -> range | None:
        """Return the widest span at one end of the model whose remainder another node can serve, if any fits.

        The LM head belongs on the faster machine. A founder that guesses right will only shrink, and download nothing more.
        """
        count, refused = self._num_layers, self._planner.refused
        cuts = [cut for cut in range(1, len(reach)) if range(cut) not in refused and range(cut, count) not in refused]
        spans = (range(cut, count) if with_head else range(cut) for cut in cuts)
        return max((span for span in spans if len(span) <= reach[span.start]), key=len, default=None)

    def _machine(self, me: SpanHolder) -> OfferedResources:
        return OfferedResources(me.peer, self._planner, me.speed.layer_seconds, me.send_seconds)


class LoneMove:
    """The checks of one node for one kind of move."""

    def __init__(self) -> None:
        self._checked_at: float | None = None
        self._checks: tuple[range | None, range | None] = (None, None)
        """The results of the last two checks."""

    def forget(self) -> None:
        """Begin anew with the next call of `confirmed`."""
        self._checked_at = None

    def confirmed(self, me: SpanHolder, find: Callable[[], range | None], now: float) -> range | None:
        """Return the span that two checks in a row have found, if any. Call it in every round."""
        if self._checked_at is None or not me.is_serving:
            self._checked_at, self._checks = now, (None, None)
        # The download may have taken long, so the move is checked again when it has finished.
        is_downloaded = me.is_ready and me.next_span == self._checks[1]
        if me.is_serving and (is_downloaded or now - self._checked_at >= REBALANCE_ROUNDS):
            self._checked_at, self._checks = now, (self._checks[1], find())
        before, found = self._checks
        return found if found == before else None
