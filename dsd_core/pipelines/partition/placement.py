"""Layer placement: a machine loads as many layers as fit, where the swarm needs them most.

A session enters a stage at its first layer and leaves after its last. A swarm is therefore a graph over layer boundaries, in
which a stage that serves [a, b) is an edge from a to b, with its frames per second as the capacity:

    throughput    the maximum flow from boundary 0 to the last boundary
    bottleneck    the fewest new layers that would increase the flow. The flow is zero while any layer is uncovered,
                  so uncovered layers come first

Counting replicas per layer would be wrong: a span that connects to no other covers layers but is part of no pipeline.
"""

import hashlib
from collections.abc import Callable, Iterable, Iterator, Sequence, Set
from dataclasses import dataclass

from dsd_core.errors import OutOfCapacity
from dsd_core.pipelines.partition.flow import Flow, HeldSpan

MIN_REBALANCE_GAIN = 4 / 3
"""The factor by which swarm throughput must improve for a serving machine to change layers. Rebalancing displaces all of its
sessions."""


@dataclass(frozen=True, slots=True)
class ModelSize:
    """The memory in bytes that each part of a model needs, including its KV cache."""

    layers: tuple[int, ...]
    embedding: int = 0
    """Extra bytes for a span that includes the first layer."""
    head: int = 0
    """Extra bytes for a span that includes the last layer."""
    is_tied: bool = False
    """Whether the LM head shares the embedding's weights, so that a span with both stores them once."""
    refused: frozenset[range] = frozenset()
    """Spans that cannot be served alone, however much memory there is: some models can only be cut between certain layers."""
    shared: int = 0
    """Bytes that both `embedding` and `head` include, if that is not all of a tied head."""
    buffers: int = 0
    """Extra bytes for any span, mostly the activations of a forward pass."""
    caches: tuple[int, ...] = ()
    """The part of each of `layers` that is KV cache, if it is copied through host memory when it grows."""
    host: "ModelSize | None" = None
    """The host memory that the parts need in addition, if the above is a GPU's."""
    is_in_host: bool = False
    """Whether the device's memory is taken from the host's."""

    def span_bytes(self, span: range) -> int:
        starts, ends = span.start == 0, span.stop == len(self.layers)
        outer = self.embedding * starts + self.head * ends - (self.head if self.is_tied else self.shared) * (starts and ends)
        return sum(self.layers[span.start : span.stop]) + outer + self.buffers

    def peak_host_bytes(self, span: range) -> int:
        """Return the host memory that a span needs while its KV cache grows to its full size."""
        resident = self.span_bytes(span) * self.is_in_host + (self.host.span_bytes(span) if self.host else 0)
        return resident + sum(self.caches[span.start : span.stop])

    def fits(self, span: range, memory: int, host_memory: int | None = None) -> bool:
        return self.span_bytes(span) <= memory and (host_memory is None or self.peak_host_bytes(span) <= host_memory)

    @property
    def allowed(self) -> list[range] | None:
        """The spans that can be served, or None if all can."""
        return [span for span in _all_spans(len(self.layers)) if span not in self.refused] if self.refused else None


@dataclass(frozen=True, slots=True)
class Resources:
    """The resources that a machine offers to the swarm."""

    peer: str
    """The machine's peer id, which breaks ties between equally good spans."""
    memory: int
    """The machine's memory budget in bytes."""
    layer_seconds: float
    """The compute time per frame and layer, in seconds."""
    host_memory: int | None = None
    """The budget for `ModelSize.peak_host_bytes`, if there is one."""
    fit_tests: Sequence[Callable[[range], bool]] = ()
    """A memory planner's tests of a span, in place of the budgets. A later one counts only if no span passes the earlier."""

    def holding(self, span: range) -> HeldSpan:
        return HeldSpan(span, 1 / (self.layer_seconds * len(span)))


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


def choose_span(machine: Resources, size: ModelSize, held: Sequence[HeldSpan]) -> range:
    """Return the layers that a machine should load. Raises OutOfCapacity if no span fits.

    Spans are ranked by the layers that would still be missing for more throughput, then by the throughput they add, then by
    width (wide spans make short pipelines), and finally by a hash of the peer id.
    """
    swarm, allowed = Flow(len(size.layers), held), size.allowed
    before, after = swarm.missing_layers(allowed), swarm.missing_layers(allowed, backward=True)

    def rank(span: range) -> tuple[int, float, int, bytes]:
        holes = min(before[len(size.layers)], before[span.start] + after[span.stop])
        gain = swarm.gain(machine.holding(span)) if holes == 0 else 0.0
        return holes, -round(gain, 9), -len(span), _tie_breaker(machine.peer, span)

    spans = list(_all_spans(len(size.layers))) if allowed is None else allowed
    tests = machine.fit_tests or [lambda span: size.fits(span, machine.memory, machine.host_memory)]
    fitting = next(filter(None, (set(filter(fits, spans)) for fits in tests)), None)
    if not fitting:
        smallest = min(spans, key=lambda span: (size.span_bytes(span), len(span)))
        what = "a layer" if len(smallest) == 1 else f"the smallest part, {len(smallest)} layers,"
        needs = f"{size.span_bytes(smallest)} bytes of memory and {machine.memory}"
        if size.fits(smallest, machine.memory):
            needs = f"{size.peak_host_bytes(smallest)} bytes of host memory and {machine.host_memory}"
        raise OutOfCapacity(f"{what} of the model needs {needs} can be used; serve a smaller model")
    completable = {span for span in fitting if before[span.start] + after[span.stop] <= len(size.layers)} or fitting
    return min(list(_adjacent_spans(completable, len(size.layers), held)) or completable, key=rank)


def better_span(machine: Resources, size: ModelSize, current: HeldSpan, others: Sequence[HeldSpan]) -> range | None:
    """Return the span that a serving machine should switch to, or None if it should keep its current one.

    A move must leave fewer layers uncovered or raise throughput by the factor MIN_REBALANCE_GAIN,
    so an undisturbed swarm converges.
    """
    span = choose_span(machine, size, others)
    stay, move = [*others, current], [*others, machine.holding(span)]
    uncovered, uncovered_then = (uncovered_layers(len(size.layers), held, size.allowed) for held in (stay, move))
    if uncovered or uncovered_then:
        return span if uncovered_then < uncovered else None
    gains = throughput(len(size.layers), move) >= MIN_REBALANCE_GAIN * throughput(len(size.layers), stay)
    return span if gains else None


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


def _all_spans(num_layers: int) -> Iterator[range]:
    return (range(start, stop) for start in range(num_layers) for stop in range(start + 1, num_layers + 1))


def _tie_breaker(peer: str, span: range) -> bytes:
    """Return a pseudorandom sort key for a peer and a span that is the same on every machine."""
    return hashlib.sha256(f"{peer} {span.start}:{span.stop}".encode()).digest()
