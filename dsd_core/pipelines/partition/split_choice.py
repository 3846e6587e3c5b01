"""The split of the fastest pipeline. It weighs speed, context length and the cost of getting there, in these steps:

    ideal    the split whose context best repays its time, or one of about that speed with a longer context
    stay     the present spans are kept if they are nearly as good
    pay      otherwise each fetched layer, each reload and each lost prefix cache is priced, so that only moves that pay
             for themselves remain
    spare    a further machine is left out unless it clearly gains
    agree    the claims and proposals of peers are adopted if they are nearly as good, since views differ a little

The result depends only on the members' records, so all nodes find the same.
"""

import math
from collections.abc import Sequence, Set
from functools import lru_cache

import numpy as np

from dsd_core.pipelines.memory.memory_plan import TARGET_CONTEXT
from dsd_core.pipelines.memory.tiers import layer_units, span_tables
from dsd_core.pipelines.partition.flow import Connections
from dsd_core.pipelines.partition.hops import transfer_noise
from dsd_core.pipelines.partition.members import ESTIMATE_ERROR, SpanHolder
from dsd_core.pipelines.partition.splits import STAGE_SECONDS, Bounds, Prices, Split, SplitSearch

ABOUT_EQUAL = 1.05
"""Splits within this factor of the fastest count as equally fast."""
EVEN_SLOWDOWN = 1.15
"""The same for the even split of equal machines. If they spill, a lopsided split may decode a little faster, but the even one
prefills up to twice as fast."""
TARGET_SLOWDOWN = 4 / 3
"""How much slower a split may be that reaches TARGET_CONTEXT. More would amount to spilling onto a slower machine."""
DOUBLING_SLOWDOWN = 1.25
"""How much slower a split may be for twice the context, up to TARGET_SLOWDOWN in all."""
MIN_TOKEN_SECONDS = 0.01
"""These shares are of at least this time per token. Otherwise a fast mixture would not pay one hop on a LAN for any context."""
MIN_SPEEDUP = 1.08
"""Serving nodes move for speed only if the ratio between the two times per token is at least this."""
CLEAR_SPEEDUP = 1.25
"""The same ratio for a split with a further machine. As a stage it can stop the model, whereas as a spare it protects it."""
MIN_CONTEXT_GAIN = 1.5
"""Nodes move for a longer context if it reaches TARGET_CONTEXT, or else is longer by this factor."""
MIN_BALANCE_GAIN, BALANCED_SLOWDOWN = 1.15, 1.02
"""In a swarm of several pipelines, the fastest is cut anew for this much more throughput, at this much more time per token."""
AGREEMENT_MARGIN, AGREEMENT_SLACK = 1.04, 1.1
"""The factors within which a peer's choice is adopted: for the time per token, and for the context and the slowest stage."""

PAYBACK_SECONDS = 3600.0
"""A move must save, in this much decoding, the time of its downloads, its reloads and the prefills that it causes."""
MIN_DOWNLOAD_SHARE = 0.02
"""The least price of downloading a whole model, as a share of the time per token. It decides between nearly equal splits."""
RELOAD_SECONDS, LOAD_BYTES_PER_SECOND = 5.0, 500e6
"""A reload's drain and calibration, and the rate at which it reads weights from a SATA disk."""


class SplitChoice:
    """Chooses splits of one model. `refused` are the spans at which it cannot be cut."""

    def __init__(self, num_layers: int, refused: Set[range] = frozenset()) -> None:
        self._num_layers = num_layers
        self._search = SplitSearch(num_layers, refused)

    def choose(self, members: Sequence[SpanHolder], *, balances: bool = False) -> Split | None:
        """Return the split to aim for, or None if there is none. With `balances`, throughput counts too."""
        best = self._search.fastest(members)
        if best is None:
            return None
        # Nodes of earlier releases split by speed alone, and would not take their part of another split.
        weighs_context = all(each.profile for each in members if each.reach)
        target = target_context(members) if weighs_context else 0.0
        ideal = self._ideal(members, best, target) if weighs_context else best
        enough = max(target, _valued_context(members, ideal) / MIN_CONTEXT_GAIN)
        needed = Bounds(enough if ideal.context >= target else ideal.context / MIN_CONTEXT_GAIN)

        limit = max(MIN_SPEEDUP * best.seconds, AGREEMENT_MARGIN * ideal.seconds)
        pinned = [each.pinned(each.span) for each in members]
        present = self._search.fastest(pinned, needed)
        if present and _best_case(present, best) <= max(limit, MIN_SPEEDUP * _fair_seconds(members, present, best)):
            return self._balanced(members, present, limit / BALANCED_SLOWDOWN) if balances else present
        # Without this hysteresis, noise around TARGET_SLOWDOWN would trade context for speed and back.
        long = self._search.fastest(pinned, Bounds(enough)) if best.context < target else None
        if long and _best_case(long, best) <= MIN_SPEEDUP * TARGET_SLOWDOWN * best.seconds:
            return self._balanced(members, long, TARGET_SLOWDOWN * best.seconds) if balances else long

        prices = [prices_of(each, best.seconds, self._num_layers) for each in members]
        split = self._search.fastest(members, needed, prices) or ideal
        if present and (spares := self._spares(members, present, split)):
            return self.choose([each for each in members if each.peer not in spares], balances=balances)
        bounds = Bounds()
        if weighs_context:
            split = self._with_best_cuts(members, split, target)
            context = max(needed.context, min(split.context, ideal.context) / AGREEMENT_SLACK)
            bounds = Bounds(min(context, split.context), AGREEMENT_SLACK * split.slowest_stage_seconds)
        return self._agreed(members, split, limit, bounds, prices)

    def _spares(self, members: Sequence[SpanHolder], present: Split, split: Split) -> set[str]:
        """Return the machines that `split` adds to `present`, unless they clearly gain even if their estimates flatter them."""
        further = split.spans.keys() - present.spans.keys()
        seconds, slowest = split.seconds, max(each.speed.layer_seconds for each in members if each.peer in present.spans)
        for each in members:
            if each.peer in further and each.is_provisional:
                error = min(ESTIMATE_ERROR, max(1.0, slowest / each.speed.layer_seconds))
                seconds += (error - 1) * each.speed.seconds(split.spans[each.peer], self._num_layers, each.profile)
        return further if CLEAR_SPEEDUP * seconds > present.seconds else set()

    def _balanced(self, members: Sequence[SpanHolder], split: Split, limit: float) -> Split:
        """Return cuts for the stages of `split` that carry more requests and a lone one as fast, or else `split`."""
        by_peer = {each.peer: each for each in members}
        stages = [by_peer[peer] for peer in split.spans]
        context, even = min(split.context, target_context(members)), split
        while found := self._search.fastest(stages, Bounds(context, even.slowest_stage_seconds / 1.01), in_order=True):
            if found.seconds > max(split.seconds + STAGE_SECONDS, min(limit, BALANCED_SLOWDOWN * split.seconds)):
                break
            even = found
        slowest = max([even.slowest_stage_seconds, *(stage.send_seconds for stage in stages[:-1])])
        return even if MIN_BALANCE_GAIN * slowest <= split.slowest_stage_seconds else split

    def _ideal(self, members: Sequence[SpanHolder], best: Split, target: float, *, in_order: bool = False) -> Split:
        """Return the split with the longest context that is worth its time beside `best`, or one that reaches `target`."""
        contexts = np.unique([span_tables(each.profile, self._num_layers)[1] for each in members])
        ideal = bargain = self._best_value(members, best, in_order=in_order)
        longer = contexts[contexts > ideal.context]
        while longer.size:
            tried = longer[longer.size // 2]
            split = self._search.fastest(members, Bounds(tried), in_order=in_order)
            if split and split.seconds <= min(ABOUT_EQUAL * bargain.seconds, _slowed(best, TARGET_SLOWDOWN)):
                ideal, longer = split, longer[longer > split.context]
            else:
                longer = longer[longer < tried]
        stages = [each for each in members if each.peer in ideal.spans]
        ideal = self._evened(stages, ideal, bargain, target, in_order=in_order)
        if ideal.context >= target:
            return ideal
        profiles = {each.peer: each.profile for each in members}
        slowdown = max(layer_units(profiles[peer], span, self._num_layers) / len(span) for peer, span in best.spans.items())
        split = self._search.fastest(members, Bounds(target, slowdown=1.01 * slowdown), in_order=in_order)
        return split if split and split.seconds <= TARGET_SLOWDOWN * best.seconds else ideal

    def _best_value(self, members: Sequence[SpanHolder], best: Split, *, in_order: bool) -> Split:
        """Return the split whose time is lowest for its context. `best` is the fastest."""
        splits = [best]
        while (context := splits[-1].context) == _valued_context(members, splits[-1]):
            longer = self._search.fastest(members, Bounds(AGREEMENT_SLACK * context + 1), in_order=in_order)
            if longer is None or longer.seconds > _slowed(best, TARGET_SLOWDOWN):
                break
            splits.append(longer)
        return min(splits, key=lambda split: split.seconds / _fair_seconds(members, split, best))

    def _evened(self, stages: Sequence[SpanHolder], split: Split, best: Split, target: float, *, in_order: bool) -> Split:
        """Return the even split of `stages` if they are equally fast and it is nearly as good as `split`, and else `split`."""
        if len(stages) == 1 or stages[0].overlaps or len({(stage.speed, stage.gpu) for stage in stages}) > 1:
            return split
        context = max(split.context / AGREEMENT_SLACK, min(split.context, target))
        layers = math.ceil(self._num_layers / len(stages))
        even = self._search.fastest(stages, Bounds(context, layers=layers), in_order=in_order)
        return even if even and even.seconds <= EVEN_SLOWDOWN * best.seconds else split

    def _with_best_cuts(self, members: Sequence[SpanHolder], split: Split, target: float) -> Split:
        """Keep the order of the stages of `split`. If one is a newcomer, cut between them as if none had any layers."""
        by_peer = {each.peer: each for each in members}
        stages = [by_peer[peer] for peer in split.spans]
        connections = Connections(self._num_layers, (each.span for each in members))
        joins = connections.has_pipeline and any(stage.span not in connections for stage in stages)
        if not joins and all(stage.is_serving or stage.is_ready for stage in stages):
            return split
        best = self._search.fastest(stages, in_order=True) or split
        recut = self._ideal(stages, best, target, in_order=True)
        return recut if recut.context >= min(split.context, target) else split

    def _agreed(
        self, members: Sequence[SpanHolder], split: Split, limit: float, bounds: Bounds, prices: Sequence[Prices]
    ) -> Split:
        """Return a split as good as `split` that leaves the serving nodes alone, and keeps claims and proposals, if any."""

        def acceptable(candidates: Sequence[SpanHolder]) -> Split | None:
            found = self._search.fastest(candidates, bounds, prices)
            return found if found and found.seconds <= limit else None

        candidates = [each.pinned(each.span) if each.is_serving else each for each in members]
        limit = max(limit, AGREEMENT_MARGIN * split.seconds)
        if any(each.is_serving and split.spans.get(each.peer, each.span) != each.span for each in members):
            if undisturbed := acceptable(candidates):
                split = undisturbed
            else:
                limit, candidates = AGREEMENT_MARGIN * split.seconds, list(members)
        # Proposals and claims are adopted in the order of the peer ids, so that conflicting ones converge.
        for index, each in enumerate(candidates):
            if each.reach and each.target and (each.next_span or not each.is_serving):
                trial = [*candidates[:index], each.pinned(each.target), *candidates[index + 1 :]]
                if adopted := (split if split.spans.get(each.peer) == each.target else acceptable(trial)):
                    candidates, split = trial, adopted
        return split


@lru_cache(maxsize=16)
def choose_split(members: tuple[SpanHolder, ...], num_layers: int, refused: frozenset[range], balances: bool) -> Split | None:
    """Return `SplitChoice.choose`. It takes up to a second for eight members, and most rounds change no record."""
    return SplitChoice(num_layers, refused).choose(members, balances=balances)


def target_context(members: Sequence[SpanHolder]) -> float:
    """Return TARGET_CONTEXT, or the model's own limit if that is lower. The shortest spans show that limit."""
    profiles = (each.profile for each in members if each.profile)
    points = (point for profile in profiles for point in (*profile.first, *profile.middle, *profile.last))
    return min(TARGET_CONTEXT, max((point.context for point in points), default=math.inf))


def _valued_context(members: Sequence[SpanHolder], split: Split) -> float:
    """Return as much of a split's context as every member that can move would pay for, or they would not agree."""
    valued = min((each.profile.valued_context if each.profile else 0 for each in members if each.reach), default=0)
    return max(1, min(valued, split.context))


def _fair_seconds(members: Sequence[SpanHolder], split: Split, best: Split) -> float:
    """Return the time per token that the context of `split` is worth, given the fastest split."""
    doublings = math.log2(_valued_context(members, split) / _valued_context(members, best))
    return _slowed(best, min(TARGET_SLOWDOWN, math.pow(DOUBLING_SLOWDOWN, doublings)))


def _slowed(split: Split, factor: float) -> float:
    return split.seconds + (factor - 1) * max(split.seconds, MIN_TOKEN_SECONDS)


def prices_of(member: SpanHolder, token_seconds: float, num_layers: int) -> Prices:
    """Spread the time that `member` needs to fetch, to load and to refill its cache over PAYBACK_SECONDS of decoding."""
    if not member.span:
        return Prices()  # It will fetch some layers in any case, if only as a spare.
    least = MIN_DOWNLOAD_SHARE / num_layers
    fetch_seconds = member.layer_bytes / member.bytes_per_second
    reload_seconds = RELOAD_SECONDS + len(member.span) * member.layer_bytes / LOAD_BYTES_PER_SECOND + member.cache_seconds
    return Prices(*(token_seconds * max(least, seconds / PAYBACK_SECONDS) for seconds in (fetch_seconds, reload_seconds)))


def _best_case(present: Split, other: Split) -> float:
    """Return the time per token of `present` if its links only seem slower than those of `other`, as far as they may."""
    return present.seconds - transfer_noise(present.transfer_seconds, other.transfer_seconds)
