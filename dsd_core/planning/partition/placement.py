"""The placement of one machine by itself: it loads as many layers as fit, where the swarm needs them most.

A session enters a stage at its first layer and leaves after its last. A swarm is therefore a graph over layer boundaries, in
which a stage that serves [a, b) is an edge from a to b, with the frames per second that it can compute and
send on as the capacity:

    throughput    the maximum flow from boundary 0 to the last boundary
    bottleneck    the fewest new layers that would increase the flow. The flow is zero while any layer is uncovered,
                  so uncovered layers come first

Counting replicas per layer would be wrong: a span that connects to no other covers layers but is part of no pipeline.
"""

import hashlib
from collections.abc import Iterable, Iterator, Sequence, Set
from dataclasses import dataclass

from dsd_core.planning.memory.memory_plan import MemoryPlanner
from dsd_core.planning.partition.flow import Connections, Flow, HeldSpan

MIN_REBALANCE_GAIN = 4 / 3
"""The factor by which swarm throughput must improve for a serving machine to change layers. Rebalancing displaces all of its
sessions."""


@dataclass(frozen=True, slots=True)
class OfferedResources:
    """The resources that a machine offers to the swarm."""

    peer: str
    """The machine's peer id, which breaks ties between equally good spans."""
    planner: MemoryPlanner
    layer_seconds: float
    """The compute time per frame and layer, in seconds."""
    send_seconds: float = 0.0
    """The time per frame that its uplink is busy, unless it holds the last layer."""

    def holding(self, span: range) -> HeldSpan:
        sending = self.send_seconds if span.stop < self.planner.num_layers else 0.0
        return HeldSpan(span, 1 / max(self.layer_seconds * len(span), sending))


@dataclass(frozen=True, slots=True)
class LayerClaim:
    """The span that a peer advertises: the one it serves or, while it is joining, the one it will load."""

    peer: str
    held: HeldSpan
    is_joining: bool = False


def fixed_spans(claims: Iterable[LayerClaim], peer: str, elders: frozenset[str] = frozenset()) -> list[HeldSpan]:
    """Return the spans that a joining peer treats as fixed: those being served, and those claimed with higher priority.

    Priority goes to `elders`, which had made their claims when `peer` arrived, and then to lower peer ids. The first peer keeps
    its choice and the next one adapts, so the placement converges in as many rounds as there are joining peers.
    """
    return [
        claim.held
        for claim in claims
        if claim.peer != peer and (not claim.is_joining or claim.peer in elders or claim.peer < peer)
    ]


def choose_span(machine: OfferedResources, held: Sequence[HeldSpan]) -> range:
    """Return the layers that a machine should load. Raises OutOfCapacity if no span fits.

    A span that is part of a pipeline comes first, even if it leaves memory for one session only. Spans are then ranked by the
    layers that would still be missing for more throughput, by the throughput they add, by width (wide spans make short
    pipelines), and finally by a hash of the peer id.
    """
    num_layers, allowed = machine.planner.num_layers, machine.planner.allowed
    swarm = Flow(num_layers, held)
    before, after = swarm.missing_layers(allowed), swarm.missing_layers(allowed, backward=True)

    def rank(span: range) -> tuple[int, float, int, bytes]:
        holes = min(before[num_layers], before[span.start] + after[span.stop])
        gain = swarm.gain(machine.holding(span)) if holes == 0 else 0.0
        return holes, -round(gain, 9), -len(span), _tie_breaker(machine.peer, span)

    fitting, connected = machine.planner.fitting_spans, Connections(num_layers, (one.span for one in held)).spans
    if held and (joining := fitting.intersection(connected) or set(filter(machine.planner.fits, connected))):
        return min(joining, key=rank)
    completable = {span for span in fitting if before[span.start] + after[span.stop] <= num_layers} or fitting
    return min(list(_adjacent_spans(completable, num_layers, held)) or completable, key=rank)


def better_span(machine: OfferedResources, current: HeldSpan, others: Sequence[HeldSpan]) -> range | None:
    """Return the span that a serving machine should switch to, or None if it should keep its current one.

    A move must leave fewer layers uncovered, or raise throughput by the factor MIN_REBALANCE_GAIN. An undisturbed swarm
    therefore converges.
    """
    span, num_layers = choose_span(machine, others), machine.planner.num_layers
    stay, move = [*others, current], [*others, machine.holding(span)]
    uncovered, uncovered_then = (uncovered_layers(num_layers, held, machine.planner.allowed) for held in (stay, move))
    if uncovered or uncovered_then:
        return span if uncovered_then < uncovered else None
    gains = throughput(num_layers, move) >= MIN_REBALANCE_GAIN * throughput(num_layers, stay)
    return span if gains else None


def spare_span(machine: OfferedResources, others: Sequence[HeldSpan]) -> range | None:
    """Return a span for a machine that is in no pipeline, if it adds throughput or gives some layer its first replica."""
    span, num_layers = choose_span(machine, others), machine.planner.num_layers
    connections = Connections(num_layers, (one.span for one in others))
    useful = [one.span for one in others if one.span in connections]
    protects = span in connections and any(sum(layer in each for each in useful) == 1 for layer in span)
    return span if protects or Flow(num_layers, others).gain(machine.holding(span)) else None


def throughput(num_layers: int, held: Iterable[HeldSpan]) -> float:
    """Return the combined frames per second of all pipelines in a swarm."""
    return Flow(num_layers, held).rate


def uncovered_layers(num_layers: int, held: Iterable[HeldSpan], allowed: Iterable[range] | None = None) -> int:
    """Return the fewest layers that must be added, in `allowed` spans, to complete a pipeline."""
    flow = Flow(num_layers, held)
    return 0 if flow.rate else flow.missing_layers(allowed)[num_layers]


def _adjacent_spans(fitting: Set[range], num_layers: int, held: Sequence[HeldSpan]) -> Iterator[range]:
    """Yield the fitting spans that connect to existing ones at both ends, or at one end with the greatest possible width.

    Extending existing spans avoids small gaps, each of which would need its own machine. Nothing is yielded if only middle
    layers fit and no peer serves their neighbours.
    """
    arrivals = {0, *(one.span.stop for one in held)}
    departures = {num_layers, *(one.span.start for one in held)}
    latest: dict[int, int] = {}
    earliest: dict[int, int] = {}
    for span in fitting:
        latest[span.start] = max(span.stop, latest.get(span.start, 0))
        earliest[span.stop] = min(span.start, earliest.get(span.stop, num_layers))
    for span in fitting:
        starts, ends = span.start in arrivals, span.stop in departures
        if (starts and ends) or (starts and span.stop == latest[span.start]) or (ends and span.start == earliest[span.stop]):
            yield span


def _tie_breaker(peer: str, span: range) -> bytes:
    """Return a pseudorandom sort key for a peer and a span that is the same on every machine."""
    return hashlib.sha256(f"{peer} {span.start}:{span.stop}".encode()).digest()
