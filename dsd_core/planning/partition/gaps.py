"""Completes a pipeline from free nodes, with few moves and in polynomial time.

The spans that leave the fewest layers uncovered are its fragments. Other nodes go into the gaps between them. The fragments
change their layers only if those nodes do not suffice.
"""

from collections.abc import Iterator, Sequence

from dsd_core.planning.partition.members import SpanHolder, among
from dsd_core.planning.partition.split_choice import prices_of
from dsd_core.planning.partition.splits import MAX_SEARCHED, Split, SplitSearch

PRICED_TOKEN_SECONDS = 10.0
"""A time per token at which the price of a download outweighs any gain in speed. A gap should close soon."""


def fill_gaps(members: Sequence[SpanHolder], search: SplitSearch) -> Split | None:
    """Return a pipeline that keeps most of the members' spans, or None if none was found."""
    num_layers = search.num_layers
    fragments = _fragments(members, num_layers)
    kept = {each.peer for each in fragments}
    others = [each for each in members if each.peer not in kept and any(each.reach)]
    for stages in ([each.pinned(each.span) for each in fragments], fragments):
        for order in _orders(stages, others, num_layers):
            if search.can_chain(order):
                prices = [prices_of(each, PRICED_TOKEN_SECONDS, num_layers) for each in order]
                return search.fastest(among(order), prices=prices, in_order=True)
    return None


def can_split(members: Sequence[SpanHolder], search: SplitSearch) -> bool:
    """Return whether the members would find a split of the model."""
    if len(members) > MAX_SEARCHED:
        return fill_gaps(members, search) is not None
    return bool(members) and search.fastest(members) is not None


def _fragments(members: Sequence[SpanHolder], num_layers: int) -> list[SpanHolder]:
    """Return the members whose spans do not overlap and cover the most layers, in order. Few and fast ones are preferred."""
    ending: dict[int, list[SpanHolder]] = {}
    for member in members:
        if member.span:
            ending.setdefault(member.span.stop, []).append(member)
    # For each boundary: the uncovered layers before it, the stages, their seconds, and the stages themselves.
    best: list[tuple[tuple[int, int, float], list[SpanHolder]]] = [((0, 0, 0.0), [])]
    for stop in range(1, num_layers + 1):
        (missing, count, seconds), stages = best[-1]
        ways = [((missing + 1, count, seconds), stages)]
        for member in ending.get(stop, ()):
            (missing, count, seconds), stages = best[member.span.start]
            ways.append(((missing, count + 1, seconds + member.speed.layer_seconds * len(member.span)), [*stages, member]))
        best.append(min(ways, key=lambda way: way[0]))
    return best[-1][1]


def _orders(fragments: Sequence[SpanHolder], others: Sequence[SpanHolder], num_layers: int) -> Iterator[list[SpanHolder]]:
    """Yield the fragments, and then the same with one more of `others` each time, in the gap that is still the widest."""
    starts, stops = [0, *(each.span.stop for each in fragments)], [*(each.span.start for each in fragments), num_layers]
    gaps = [range(start, stop) for start, stop in zip(starts, stops, strict=True)]
    missing, fillers, others = [len(gap) for gap in gaps], [list[SpanHolder]() for _ in gaps], list(others)
    order = list(fragments)
    yield order
    while others and len(order) < num_layers and any(gaps):
        index = max((index for index, gap in enumerate(gaps) if gap), key=missing.__getitem__)
        gap, needed = gaps[index], max(1, missing[index])
        start = gap.stop - needed
        filler = min(others, key=lambda each: (-min(each.reach[start], needed), not each.is_serving, each.speed.layer_seconds))
        others.remove(filler)
        fillers[index].append(filler)
        missing[index] -= filler.reach[start]
        order = [*fillers[0]]
        for fragment, following in zip(fragments, fillers[1:], strict=True):
            order += [fragment, *following]
        yield order
