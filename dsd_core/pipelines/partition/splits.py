"""The split of a model over a few machines that gives a lone request the lowest time per token.

    time per token = each stage's compute time + STAGE_SECONDS per stage + the hops (hops.py)

Dynamic programming over (first stage, set of stages, last stage, layer boundary) finds the exact optimum, in time exponential
in the machines.
"""

import math
from collections.abc import Mapping, Sequence, Set
from dataclasses import dataclass

import numpy as np

from dsd_core.pipelines.memory.tiers import span_tables
from dsd_core.pipelines.partition.hops import WAY_IN_WEIGHT, Hops, Seconds
from dsd_core.pipelines.partition.members import SpanHolder

MAX_SMALL_SWARM = 8
"""The most nodes for which splits are searched. A larger swarm has many requests at a time, and maximises throughput."""
STAGE_SECONDS = 0.0005
"""The time that a stage adds to a round besides its forward pass: decoding, scheduling and encoding the frame."""
EVEN_SHARE = 1e-4
"""The weight of a stage's time multiplied by its share of the layers. It only picks the most even of equally fast splits."""


@dataclass(frozen=True, slots=True)
class Split:
    """A pipeline: the span of each stage by peer id, in layer order."""

    spans: Mapping[str, range]
    seconds: float
    """The predicted time per token."""
    context: float = math.inf
    """The tokens that one session may use; infinite if no stage says."""
    slowest_stage_seconds: float = 0.0
    """One token's time in the slowest stage, which limits the rate of a prefill."""
    transfer_seconds: tuple[float, ...] = ()
    """The part of `seconds` that each hop between stages spends on sending hidden states."""


@dataclass(frozen=True, slots=True)
class Bounds:
    """What every stage of a split must meet."""

    context: float = 0.0
    stage_seconds: float = math.inf
    slowdown: float = math.inf
    """The most by which spilling into slower memory may multiply a stage's time."""
    layers: float = math.inf


@dataclass(frozen=True, slots=True)
class Prices:
    """What a node's change of span adds to the cost of a split, in seconds per token."""

    new_layer: float = 0.0
    """For each layer that it must download."""
    reload: float = 0.0


UNBOUNDED = Bounds()


class SplitSearch:
    """Finds splits of one model. `refused` are the spans at which it cannot be cut."""

    def __init__(self, num_layers: int, refused: Set[range] = frozenset()) -> None:
        self._num_layers = num_layers
        boundaries = np.arange(num_layers + 1)
        self._starts, self._stops = boundaries[:, None], boundaries[None, :]
        self._lengths = self._stops - self._starts
        self._allowed = self._lengths > 0
        for span in refused:
            self._allowed[span.start, span.stop] = False

    def fastest(
        self,
        members: Sequence[SpanHolder],
        bounds: Bounds = UNBOUNDED,
        prices: Sequence[Prices] = (),
        *,
        in_order: bool = False,
    ) -> Split | None:
        """Return the fastest split within `bounds` over any subset of `members`, or None if there is none.

        `prices`, one for each member, favour splits that change little. They are not part of the result's time. With
        `in_order`, the stages are all the members, in their order.
        """
        network = Hops.among(members)
        hops, closing = network.delays + network.transfers, network.closing + WAY_IN_WEIGHT * network.way_in
        if in_order:
            is_next = np.roll(np.eye(len(members), dtype=bool), 1, axis=1)
            hops, closing = np.where(is_next, hops, math.inf), np.where(is_next, closing, math.inf)
        prices = prices or [Prices()] * len(members)
        stages = [self._stage_costs(member, bounds, price) for member, price in zip(members, prices, strict=True)]
        cost, path = math.inf, list[tuple[int, range]]()
        for first in range(1 if in_order else len(members)):
            cost, path = self._fastest_from(first, stages, hops, closing[:, first], cost) or (cost, path)
        if not path:
            return None
        order, count = [index for index, _ in path], self._num_layers
        compute = [members[index].speed.seconds(span, count, members[index].profile) for index, span in path]
        seconds = sum(compute) + STAGE_SECONDS * len(path) + hops[order[:-1], order[1:]].sum()
        seconds += network.closing[order[-1], order[0]]
        context = min(span_tables(members[index].profile, count)[1][span.start, span.stop] for index, span in path)
        spans, transfers = {members[index].peer: span for index, span in path}, network.transfers[order[:-1], order[1:]]
        return Split(spans, float(seconds), float(context), max(compute), tuple(transfers.tolist()))

    def _stage_costs(self, member: SpanHolder, bounds: Bounds, prices: Prices) -> Seconds:
        """Return the member's cost for each span, shape [first layer, end layer]; infinite for those that it cannot serve."""
        fits = np.zeros_like(self._allowed)
        if member.reach:
            fits = self._allowed & (self._lengths <= np.array([*member.reach, 0])[:, None])
        held, target, speed = member.span, member.target, member.speed
        fits[held.start, held.stop] = bool(held)
        units, contexts = span_tables(member.profile, self._num_layers)
        compute = units * speed.layer_seconds + (self._stops == self._num_layers) * speed.head_seconds
        fits &= (contexts >= bounds.context) & (compute <= bounds.stage_seconds)
        fits &= (units / self._lengths.clip(1) <= bounds.slowdown) & (self._lengths <= bounds.layers)

        kept = np.maximum(0, np.minimum(self._stops, held.stop) - np.maximum(self._starts, held.start))
        change = prices.reload + (self._lengths - kept) * prices.new_layer
        change[held.start, held.stop] = change[target.start, target.stop] = 0
        unevenness = EVEN_SHARE * compute * self._lengths / self._num_layers
        return np.where(fits, compute + STAGE_SECONDS + change + unevenness, math.inf)

    def _fastest_from(
        self, first: int, stages: Sequence[Seconds], hops: Seconds, closing: Seconds, best: float
    ) -> tuple[float, list[tuple[int, range]]] | None:
        """Return the cost and the (member, span) pairs of the best pipeline from member `first`, if it beats `best`."""
        # For a set of stages as a bit mask, and the last of them: the lowest cost up to each layer boundary.
        costs: dict[int, dict[int, Seconds]] = {1 << first: {first: stages[first][0]}}
        ending = None
        for used in range(1 << len(stages)):  # A set comes after all of its subsets.
            endings = costs.get(used, {})
            for last, cost in endings.items():
                if (total := cost[-1] + closing[last]) < best:
                    best, ending = total, (used, last)
            if not endings:
                continue
            arrivals = (np.array(list(endings.values()))[:, None, :] + hops[list(endings), :, None]).min(axis=0)
            for following in (index for index in range(len(stages)) if not used >> index & 1):
                cost = (arrivals[following, :, None] + stages[following]).min(axis=0)
                if cost.min() < best:
                    costs.setdefault(used | 1 << following, {})[following] = cost
        if ending is None:
            return None

        (used, last), stop, path = ending, self._num_layers, []
        while last != first:
            used ^= 1 << last
            ways = {before: cost + hops[before, last] + stages[last][:, stop] for before, cost in costs[used].items()}
            before = min(ways, key=lambda index: ways[index].min())
            start = int(ways[before].argmin())
            path.append((last, range(start, stop)))
            last, stop = before, start
        return best, [(first, range(stop)), *reversed(path)]
