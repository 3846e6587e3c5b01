"""The split of a model over a few machines that gives a lone request the lowest time per token.

    time per token = each stage's compute time + the hosts' time for each stage + the hops (hops.py)

Dynamic programming over (first stage, set of stages, last stage, layer boundary) finds the exact optimum, in time exponential
in the machines (orders.py). Where stages overlap (overlap.py), the busiest machine counts most. The search is then repeated
with ever lower limits on a machine's time.
"""

import math
from collections.abc import Iterable, Mapping, Sequence, Set
from dataclasses import dataclass, replace
from functools import lru_cache

import numpy as np
from numpy.typing import NDArray

from dsd_core.membership.profile import Profile
from dsd_core.planning.memory.tiers import span_tables
from dsd_core.planning.partition.hops import WAY_IN_WEIGHT, Hops, Seconds
from dsd_core.planning.partition.members import SpanHolder, Speed
from dsd_core.planning.partition.orders import Path, cheapest_chain, cheapest_order
from dsd_core.planning.partition.overlap import draft_seconds, overlapped_seconds
from dsd_core.planning.token_rate import STAGE_SECONDS

MAX_SEARCHED = 8
"""The most nodes whose subsets and orders are searched. Nodes in a given order may be any number."""
TEAM_STAGE_SECONDS = 0.0005
"""The price of a stage in repairs and a large swarm's teams, in place of `token_rate.STAGE_SECONDS`. They aim at coverage and
throughput, so the charge only makes the shorter of two equal pipelines win."""
TIE_SECONDS = 0.0005
"""Times per token that differ by less count as equal."""
EVEN_SHARE = 1e-4
"""The weight of a stage's time multiplied by its share of the layers. It only picks the most even of equally fast splits."""
MIN_OVERLAP_GAIN = 1.08
"""How many times as fast overlapping stages must get by a further machine. With equal ones, that ends the search at four."""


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
    busiest_seconds: float = 0.0
    """One token's time on the busiest machine, drafting included."""
    surcharge_seconds: float = 0.0
    """The part of `seconds` that only the score adds, if the search counts it."""


@dataclass(frozen=True, slots=True)
class Bounds:
    """The limits that every stage of a split must meet."""

    context: float = 0.0
    stage_seconds: float = math.inf
    layers: float = math.inf
    busy_seconds: float = math.inf
    """The bound on `stage_seconds` plus the time that the stage's machine spends on drafting."""


@dataclass(frozen=True, slots=True)
class Prices:
    """The penalties that a node's change of span adds to the cost of a split, in seconds per token."""

    new_layer: float = 0.0
    """The price of each layer that the node must download."""
    reload: float = 0.0


UNBOUNDED = Bounds()


class SplitSearch:
    """Finds splits of one model. `refused` are the spans at which it cannot be cut.

    With `needs_head`, a node is the last stage only with spans for which it loads the draft head. `stage_seconds` is the
    time that a stage adds to a round besides its forward pass. With `counts_surcharges`, the profiles' surcharges count as
    time, as they do when layers are placed. Without it, splits rank as clients rank pipelines.
    """

    def __init__(
        self,
        num_layers: int,
        refused: Set[range] = frozenset(),
        *,
        needs_head: bool = False,
        stage_seconds: float = STAGE_SECONDS,
        counts_surcharges: bool = False,
    ) -> None:
        self.num_layers, self.refused, self.needs_head = num_layers, frozenset(refused), needs_head
        self._stage_seconds = stage_seconds
        self._counts_surcharges = counts_surcharges
        boundaries = np.arange(num_layers + 1)
        self._starts, self._stops = boundaries[:, None], boundaries[None, :]
        self._lengths = self._stops - self._starts
        self._divisors = self._lengths.clip(1)

    def fastest(
        self,
        members: Sequence[SpanHolder],
        bounds: Bounds = UNBOUNDED,
        prices: Sequence[Prices] = (),
        *,
        in_order: bool = False,
        uses_all: bool = False,
    ) -> Split | None:
        """Return the fastest split within `bounds` over any subset of `members`, or None if there is none.

        `prices`, one for each member, favour splits that change little. They are not part of the result's time. With
        `uses_all`, the stages are all the members, and with `in_order` also in their order.
        """
        priced = dict(zip(members, prices or [Prices()] * len(members), strict=True))
        cost, best = self._cheapest(priced, bounds, in_order=in_order, uses_all=uses_all)
        found = best
        while best and found and members[0].overlaps:
            stages = {stage: priced[stage] for peer in found.spans for stage in members if stage.peer == peer}
            even_cost, even = self._cheapest(stages, self._evenest(list(stages), bounds), in_order=True)
            adds_stage = len(found.spans) > len(best.spans)
            if even and even_cost * (MIN_OVERLAP_GAIN if adds_stage else 1) < cost:
                cost, best = even_cost, even
            elif adds_stage:
                break
            tighter = replace(bounds, busy_seconds=(even or found).busiest_seconds / MIN_OVERLAP_GAIN)
            _, found = self._cheapest(priced, tighter, in_order=in_order, uses_all=uses_all)
        return best

    def _cheapest(
        self, priced: Mapping[SpanHolder, Prices], bounds: Bounds, *, in_order: bool, uses_all: bool = False
    ) -> tuple[float, Split | None]:
        """Return the split with the shortest round and lowest prices, after its time per token plus those prices."""
        if not (members := list(priced)):
            return math.inf, None
        network = Hops.among(members, self.num_layers)
        hops, closing = network.delays + network.transfers, network.closing + WAY_IN_WEIGHT * network.way_in
        stages = [self._stage_costs(member, bounds, price) for member, price in priced.items()]
        path = cheapest_chain(stages, hops) if in_order else cheapest_order(stages, hops, closing, uses_all=uses_all)
        if not path:
            return math.inf, None
        split = self._split_along(path, members, network)
        prices = (self._change(members[index], priced[members[index]])[span.start, span.stop] for index, span in path)
        return split.seconds + sum(prices), split

    def _split_along(self, path: Path, members: Sequence[SpanHolder], network: Hops) -> Split:
        order, count, hops = [index for index, _ in path], self.num_layers, network.delays + network.transfers
        compute = [members[index].speed.seconds(span, count, members[index].profile) for index, span in path]
        seconds = sum(compute) + self._stage_seconds * len(path) + hops[order[:-1], order[1:]].sum()
        seconds += network.closing[order[-1], order[0]]
        busiest = max(stage + draft_seconds(members[index]) for stage, index in zip(compute, order, strict=True))
        if members[0].overlaps:
            seconds = overlapped_seconds(seconds, compute[0], busiest)
        context = min(span_tables(members[index].profile, count)[1][span.start, span.stop] for index, span in path)
        spans, transfers = {members[index].peer: span for index, span in path}, network.transfers[order[:-1], order[1:]]
        surcharge = float(sum(self._surcharges(members[index])[span.start, span.stop] for index, span in path))
        figures = float(seconds) + surcharge, float(context), max(compute), tuple(transfers.tolist())
        return Split(spans, *figures, busiest, surcharge)

    def _surcharges(self, member: SpanHolder) -> Seconds:
        profile = member.profile if self._counts_surcharges else None
        return _surcharge_table(profile, self.num_layers) * member.speed.layer_seconds

    def _evenest(self, order: Sequence[SpanHolder], bounds: Bounds) -> Bounds:
        """Return `bounds` with the lowest limit on a machine's time that all of `order` can meet."""
        tables = (np.where(self._fits(member, bounds), self._busy(member, bounds), math.inf) for member in order)
        return replace(bounds, busy_seconds=self._least_maximum(tables))

    def slowest_stage(self, order: Sequence[SpanHolder], context: float = 0.0) -> float:
        """Return the least compute time that the slowest stage can have with all of `order`; infinite if they do not fit."""
        return self._least_maximum(self._compute(member, context) for member in order)

    def _least_maximum(self, tables: Iterable[Seconds]) -> float:
        reached = np.where(self._stops[0] == 0, 0.0, math.inf)
        for table in tables:
            reached = np.maximum(reached[:, None], table).min(axis=0)
        return float(reached[-1])

    def can_chain(self, order: Sequence[SpanHolder]) -> bool:
        """Return whether all of `order`, in that order, can hold the model."""
        most = sum(max(len(each.span), *each.reach, 0) for each in order)
        return most >= self.num_layers and self.slowest_stage(order) < math.inf

    def _compute(self, member: SpanHolder, context: float) -> Seconds:
        count = self.num_layers
        table = _compute_table(member.span, member.reach, member.speed, member.profile, context, count, self.refused)
        if not (self.needs_head and member.profile):
            return table
        is_headless = (self._stops == count) & np.isin(self._lengths, list(member.profile.headless_lengths))
        return np.where(is_headless, math.inf, table)

    def _busy(self, member: SpanHolder, bounds: Bounds) -> Seconds:
        return self._compute(member, bounds.context) + draft_seconds(member)

    def _fits(self, member: SpanHolder, bounds: Bounds) -> NDArray[np.bool_]:
        fits: NDArray[np.bool_] = self._compute(member, bounds.context) <= bounds.stage_seconds
        fits &= (self._lengths <= bounds.layers) & (self._busy(member, bounds) <= bounds.busy_seconds)
        return fits

    def _change(self, member: SpanHolder, prices: Prices) -> Seconds:
        held, target = member.span, member.target
        kept = np.maximum(0, np.minimum(self._stops, held.stop) - np.maximum(self._starts, held.start))
        change: Seconds = prices.reload + (self._lengths - kept) * prices.new_layer
        change[held.start, held.stop] = change[target.start, target.stop] = 0
        return change

    def _stage_costs(self, member: SpanHolder, bounds: Bounds, prices: Prices) -> Seconds:
        """Return the member's cost for each span, shape [first layer, end layer]; infinite for those that it cannot serve."""
        compute = self._compute(member, bounds.context)
        unevenness = EVEN_SHARE * compute * self._divisors / self.num_layers
        costs = compute + self._stage_seconds + self._change(member, prices) + unevenness + self._surcharges(member)
        if draft_seconds(member):  # Of equally fast splits, the one in which the drafter's machine comes first wins.
            costs += TIE_SECONDS * (self._starts > 0)
        return np.where(self._fits(member, bounds), costs, math.inf)


@lru_cache(maxsize=256)
def _compute_table(
    held: range, reach: bytes, speed: Speed, profile: Profile | None, context: float, num_layers: int, refused: frozenset[range]
) -> Seconds:
    """Return one token's time in each span, shape [first layer, end layer]; infinite where the node cannot hold `context`."""
    boundaries = np.arange(num_layers + 1)
    lengths = boundaries[None, :] - boundaries[:, None]
    fits = (lengths > 0) & (lengths <= np.array([*(reach or bytes(num_layers)), 0])[:, None])
    for span in refused:
        fits[span.start, span.stop] = False
    fits[held.start, held.stop] = bool(held)
    times, contexts = span_tables(profile, num_layers)
    compute = times * speed.layer_seconds + (boundaries == num_layers) * speed.head_seconds
    return np.where(fits & (contexts >= context), compute, math.inf)


@lru_cache(maxsize=32)
def _surcharge_table(profile: Profile | None, num_layers: int) -> Seconds:
    """Return the relative time that the score adds to each span, shape [first layer, end layer].

    The whole model has none, since what one machine can serve well enough is no reason to take a second. If that
    machine spills nothing, its parts pay only for what is worse than the whole.
    """
    boundaries = np.arange(num_layers + 1)
    starts, stops = boundaries[:, None], boundaries[None, :]
    percentages = np.zeros((3, num_layers + 1))
    for kind, steps in enumerate((profile or Profile()).surcharges):
        for length, percentage in steps:
            percentages[kind, length:] = percentage
    times = span_tables(profile, num_layers)[0]
    holds_whole = profile is not None and any(point.length == num_layers for point in profile.last)
    if holds_whole and times[0, num_layers] <= num_layers:
        percentages = np.maximum(0, percentages - percentages[2, num_layers])
    percentages[:, num_layers] = 0
    kinds = np.where(stops == num_layers, 2, np.where(starts == 0, 0, 1))
    lengths = np.maximum(0, stops - starts)
    table: Seconds = percentages[kinds, lengths] / 100 * times
    return table
