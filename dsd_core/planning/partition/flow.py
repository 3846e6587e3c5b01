"""The throughput and the bottlenecks of a swarm, modelled as a maximum flow problem.

Layer boundaries are the vertices. A stage that serves layers [a, b) is an edge from a to b, whose capacity is its frames per
second. The combined throughput of all pipelines is the maximum flow from boundary 0 to the last boundary.
"""

from collections import defaultdict, deque
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from heapq import heappop, heappush

MIN_RATE = 1e-9
"""Rates up to this value, in frames per second, are rounding errors and count as zero."""


@dataclass(frozen=True, slots=True)
class HeldSpan:
    """A span of layers that a peer serves or is loading, with its throughput."""

    span: range
    rate: float
    """The stage's throughput in frames per second."""


class Connections:
    """The layer boundaries that a swarm's spans connect to the model's ends. `span in connections` if it is in a pipeline."""

    def __init__(self, num_layers: int, spans: Iterable[range]) -> None:
        ordered = sorted(set(filter(None, spans)), key=lambda span: span.start)
        self._from_first, self._to_last = {0}, {num_layers}
        for span in ordered:
            if span.start in self._from_first:
                self._from_first.add(span.stop)
        for span in reversed(ordered):
            if span.stop in self._to_last:
                self._to_last.add(span.start)
        self.has_pipeline = num_layers in self._from_first

    def __contains__(self, span: range) -> bool:
        return bool(span) and span.start in self._from_first and span.stop in self._to_last

    @property
    def spans(self) -> list[range]:
        """All spans that would be in a pipeline."""
        return [range(start, stop) for start in self._from_first for stop in self._to_last if start < stop]


class Flow:
    """The maximum flow through a swarm, with its residual graph."""

    def __init__(self, num_layers: int, held: Iterable[HeldSpan]) -> None:
        self._num_layers = num_layers
        self._residual: dict[int, dict[int, float]] = defaultdict(lambda: defaultdict(float))
        for one in held:
            self._residual[one.span.start][one.span.stop] += one.rate
        self.rate = self._augment(self._residual)

    def gain(self, new: HeldSpan) -> float:
        """Return the increase in the maximum flow, in frames per second, if the span `new` were added."""
        residual = _copy(self._residual)
        residual[new.span.start][new.span.stop] += new.rate
        return self._augment(residual)

    def missing_layers(self, new: Iterable[range] | None = None, *, backward: bool = False) -> list[int]:
        """Return, for each layer boundary, the fewest layers to add so that more flow can reach it from boundary 0.

        With `backward`, count from each boundary to the last one instead. `new` lists the spans that may be added; None allows
        any. A value above the number of layers means that no such path is possible.
        """
        costs: dict[int, dict[int, int]] = defaultdict(dict)
        for span in (range(layer, layer + 1) for layer in range(self._num_layers)) if new is None else new:
            here, there = (span.stop, span.start) if backward else (span.start, span.stop)
            costs[here][there] = len(span)
        residual, start = (_reversed(self._residual), self._num_layers) if backward else (self._residual, 0)
        holes = dict.fromkeys(range(self._num_layers + 1), self._num_layers + 1) | {start: 0}
        queue = [(0, start)]
        while queue:  # Dijkstra: residual capacity is free, and each new layer costs one
            hole, here = heappop(queue)
            near = {there: 0 for there, rate in residual.get(here, {}).items() if rate > MIN_RATE}
            for there, cost in (costs[here] | near).items():
                if hole + cost < holes[there]:
                    holes[there] = hole + cost
                    heappush(queue, (hole + cost, there))
        return list(holes.values())

    def _augment(self, residual: dict[int, dict[int, float]]) -> float:
        """Augment the flow along shortest paths (Edmonds-Karp), updating `residual` in place. Return the added flow."""
        total = 0.0
        while path := self._augmenting_path(residual):
            rate = min(residual[here][there] for here, there in path)
            for here, there in path:
                residual[here][there] -= rate
                residual[there][here] += rate
            total += rate
        return total

    def _augmenting_path(self, residual: Mapping[int, Mapping[int, float]]) -> list[tuple[int, int]]:
        """Return the edges of a shortest augmenting path, or an empty list if there is none."""
        came_from = {0: 0}
        queue = deque([0])
        while queue and self._num_layers not in came_from:
            here = queue.popleft()
            for there, rate in residual.get(here, {}).items():
                if rate > MIN_RATE and there not in came_from:
                    came_from[there] = here
                    queue.append(there)
        path, here = [], self._num_layers
        while here in came_from and here:
            path.append((came_from[here], here))
            here = came_from[here]
        return path


def _copy(residual: Mapping[int, Mapping[int, float]]) -> dict[int, dict[int, float]]:
    copied: dict[int, dict[int, float]] = defaultdict(lambda: defaultdict(float))
    for here, edges in residual.items():
        copied[here].update(edges)
    return copied


def _reversed(residual: Mapping[int, Mapping[int, float]]) -> dict[int, dict[int, float]]:
    turned: dict[int, dict[int, float]] = defaultdict(dict)
    for here, edges in residual.items():
        for there, rate in edges.items():
            turned[there][here] = rate
    return turned
