"""How much time per token a split gives up for its context.

All nodes of a swarm must choose the same split, so a change to this rule raises the protocol.
"""

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace

import numpy as np

from dsd_core.activations.choice import USUAL_LAN_ROUND_TRIP
from dsd_core.planning.memory.objective import (
    AGENT_CONTEXT,
    AGENT_SLOWDOWN,
    CONTEXT_LEVELS,
    CONTEXT_SLACK,
    MIN_CONTEXT_GAIN,
    SURPLUS_SLOWDOWN,
    TARGET_CONTEXT,
    context_price,
)
from dsd_core.planning.memory.tiers import relative_time, span_tables
from dsd_core.planning.partition.members import SpanHolder
from dsd_core.planning.partition.orders import ROUNDING
from dsd_core.planning.partition.splits import TIE_SECONDS, Bounds, Split, SplitSearch
from dsd_core.planning.token_rate import STAGE_SECONDS

TARGET_SLOWDOWN = 4 / 3
"""The most that TARGET_CONTEXT may slow a model which one machine holds without spilling."""
DOUBLING_SLOWDOWN = 1.25
"""How much slower a split may be for twice the context below TARGET_CONTEXT, up to TARGET_SLOWDOWN in all."""
MIN_TOKEN_SECONDS = 0.01
"""The least time per token that these shares apply to. Otherwise a fast mixture would pay no LAN hop for any context."""
CONTEXT_SHARE_WITH_HEAD = 3 / 4
"""The share of its context that a model on one machine, without spilling, must keep beside a draft head."""
LAN_HOP_MARGIN = 1.1
"""AGENT_CONTEXT is always worth a further stage on a LAN, even if its hop takes this many times as long as usual."""


def given_context(members: Sequence[SpanHolder]) -> int:
    """Return the context that replaces the split's usual target, or 0. It is the longest that an owner has given.

    More than TARGET_CONTEXT counts only once all machines plan for it. Until then, the few that do would get most layers.
    """
    given = [each.profile.given_context for each in members if each.profile]
    if (longest := max(given, default=0)) <= TARGET_CONTEXT:
        return longest
    return min(given) if min(given) >= TARGET_CONTEXT else 0


def context_choice(search: SplitSearch, members: Sequence[SpanHolder]) -> "ContextChoice":
    return GivenContextChoice(search, members) if given_context(members) else ContextChoice(search, members)


def target_context(members: Sequence[SpanHolder], wanted: int = TARGET_CONTEXT) -> float:
    """Return the given context, or else `wanted`, or the model's own limit if that is lower. The shortest spans show it."""
    profiles = (each.profile for each in members if each.profile)
    points = (point for profile in profiles for point in (*profile.first, *profile.middle, *profile.last))
    return min(given_context(members) or wanted, max((point.context for point in points), default=math.inf))


@dataclass(frozen=True, slots=True)
class HeadContest:
    """The cost of the best split, and of the best that loads the draft head, without the head's gain."""

    plain: float
    drafting: float
    bounds: Bounds
    """The bounds that a serving split must meet to stand in for either."""


class ContextChoice:
    """Weighs context against time, for the splits of some or all of `members`.

    Of the fastest splits for each level of context, it chooses the one with the lowest score, as a stage chooses its layout
    (`memory/objective.py`). A model that the fastest machine holds without spilling pays less for context, and so keeps about
    its speed.
    """

    def __init__(self, search: SplitSearch, members: Sequence[SpanHolder]) -> None:
        self._search = search
        self.target = target_context(members)
        self._agent_context = target_context(members, AGENT_CONTEXT)

    def ideal(self, members: Sequence[SpanHolder], best: Split, *, in_order: bool = False) -> Split:
        """Return the split to aim for if moving were free. `best` is the fastest."""
        needed = self.for_target(members, best, in_order=in_order)
        for_agents = self._search.fastest(members, Bounds(self._agent_context), in_order=in_order)
        if for_agents and for_agents.seconds <= self._agent_seconds(needed, for_agents):
            needed = for_agents
        # A surplus is worth no further machine, which could stop the model.
        stages = [each for each in members if each.peer in needed.spans]
        longest = self._longest(stages, needed, lambda split: _surplus_seconds(needed, split), in_order=in_order)
        return self._evened(stages, longest, SURPLUS_SLOWDOWN * needed.seconds, in_order=in_order)

    def for_target(self, members: Sequence[SpanHolder], best: Split, *, in_order: bool = False) -> Split:
        """Return the split for the target context. A split that nearly has that context takes no further machine for it."""
        split = self._with_whole_target(members, best, in_order=in_order)
        nearly = self._search.fastest(members, Bounds(self.target / CONTEXT_SLACK), in_order=in_order)
        return nearly if nearly and len(nearly.spans) < len(split.spans) and nearly.seconds < split.seconds else split

    def _with_whole_target(self, members: Sequence[SpanHolder], best: Split, *, in_order: bool) -> Split:
        """Return the split whose context best repays its time, however many machines it takes. `best` is the fastest."""
        if not self._is_unspilled_whole(members, best):
            return self._lowest_score(members, best, in_order=in_order)
        split = self._search.fastest(members, Bounds(self.target), in_order=in_order)
        if split and split.seconds <= TARGET_SLOWDOWN * best.seconds:
            return split
        return self._best_value(members, best, in_order=in_order)

    def _lowest_score(self, members: Sequence[SpanHolder], best: Split, *, in_order: bool) -> Split:
        """Compare the fastest splits for each level of context."""
        splits = [best]
        for level in sorted(min(level, self._agent_context) for level in CONTEXT_LEVELS):
            if splits[-1].context >= level:
                continue
            if (longer := self._search.fastest(members, Bounds(level), in_order=in_order)) is None:
                break
            splits.append(longer)
        return min(splits, key=self._score)

    def needed_context(self, members: Sequence[SpanHolder], ideal: Split) -> float:
        """Return the context that a split must have to stand in for `ideal`."""
        levels = (level for level in (self._agent_context, self.target) if ideal.context >= level)
        return next(levels, ideal.context / MIN_CONTEXT_GAIN)

    def firm_context(self, split: Split) -> float:
        """Return as much of a split's context as other cuts between its stages must keep."""
        return self._agent_context if split.context >= self._agent_context else min(split.context, self.target)

    def fair_seconds(self, members: Sequence[SpanHolder], present: Split, best: Split) -> float:
        """Return the time per token that the context of a serving split is worth. `best` is the fastest split."""
        stepwise = self._stepwise_seconds(members, present, best)
        if self._is_unspilled_whole(members, best):
            return stepwise
        return max(stepwise, self._score(self.for_target(members, best)) / context_price(self.firm_context(present)))

    def _stepwise_seconds(self, members: Sequence[SpanHolder], present: Split, best: Split) -> float:
        """Count each step of the context of `present` with what it costs at least, up to its price."""
        needed = self._search.fastest(members, Bounds(self.target)) if present.context >= self.target else None
        if needed is None:
            return _doubled_seconds(present, best)
        needed = replace(needed, seconds=min(needed.seconds, _slowed(best, TARGET_SLOWDOWN)))
        if present.context >= self._agent_context and (longer := self._search.fastest(members, Bounds(self._agent_context))):
            needed = replace(longer, seconds=min(longer.seconds, self._agent_seconds(needed, longer)))
        return _surplus_seconds(needed, present)

    def head_contest(self, members: Sequence[SpanHolder], best: Split, with_head: SplitSearch) -> HeadContest | None:
        """Compare the splits of this search with those of `with_head`. Return None if either has none to compare."""
        plain = self.for_target(members, best)
        if self._is_unspilled_whole(members, best):
            bounds = Bounds(min(TARGET_CONTEXT, CONTEXT_SHARE_WITH_HEAD * plain.context))
            fastest, drafting = self._search.fastest(members, bounds), with_head.fastest(members, bounds)
            return HeadContest(fastest.seconds, drafting.seconds, bounds) if fastest and drafting else None
        return self._scored_contest(members, plain, with_head)

    def _scored_contest(self, members: Sequence[SpanHolder], plain: Split, with_head: SplitSearch) -> HeadContest | None:
        if (fastest := with_head.fastest(members)) is None:
            return None
        drafting = context_choice(with_head, members).for_target(members, fastest)
        bounds = Bounds(min(plain.context, drafting.context, self.target) / MIN_CONTEXT_GAIN)
        return HeadContest(self._score(plain), self._score(drafting), bounds)

    def _score(self, split: Split) -> float:
        return split.seconds * context_price(self.firm_context(split))

    def _is_unspilled_whole(self, members: Sequence[SpanHolder], split: Split) -> bool:
        whole = range(self._search.num_layers)
        profiles = (each.profile for each in members if split.spans.get(each.peer) == whole)
        return any(relative_time(profile, whole, len(whole)) <= len(whole) for profile in profiles)

    def _agent_seconds(self, shorter: Split, split: Split) -> float:
        """Return the time per token that AGENT_CONTEXT is worth in `split`, given the fastest with a `shorter` context."""
        if self._agent_context < AGENT_CONTEXT:  # A model's own lower limit is worth only its price, not a further stage.
            return shorter.seconds * context_price(self.target) / context_price(self._agent_context)
        hop = LAN_HOP_MARGIN * (STAGE_SECONDS + USUAL_LAN_ROUND_TRIP) if len(split.spans) > len(shorter.spans) else 0.0
        return max(AGENT_SLOWDOWN * shorter.seconds, shorter.seconds + hop)

    def _best_value(self, members: Sequence[SpanHolder], best: Split, *, in_order: bool) -> Split:
        """Return the split whose time is lowest for its context. `best` is the fastest."""
        splits = [best]
        while (context := splits[-1].context) == _priced_context(splits[-1]):
            longer = self._search.fastest(members, Bounds(CONTEXT_SLACK * context + 1), in_order=in_order)
            if longer is None or longer.seconds > _slowed(best, TARGET_SLOWDOWN):
                break
            splits.append(longer)
        return min(splits, key=lambda split: split.seconds / _doubled_seconds(split, best))

    def _longest(self, stages: Sequence[SpanHolder], split: Split, limit: Callable[[Split], float], *, in_order: bool) -> Split:
        """Return the split with the longest context that takes at most its `limit` of seconds per token, or else `split`."""
        contexts = np.unique([span_tables(each.profile, self._search.num_layers)[1] for each in stages])
        longer = contexts[contexts > split.context]
        while longer.size:
            tried = longer[longer.size // 2]
            found = self._search.fastest(stages, Bounds(tried), in_order=in_order)
            if found and found.seconds <= limit(found):
                split, longer = found, longer[longer > found.context]
            else:
                longer = longer[longer < tried]
        return split

    def _evened(self, stages: Sequence[SpanHolder], split: Split, limit: float, *, in_order: bool) -> Split:
        """Return the even split of equally fast `stages` if it is nearly as good as `split`, and else `split`.

        If they spill, a lopsided split may decode a little faster, but the even one prefills up to twice as fast. That is
        worth no snapshot and no q8_0 KV cache, and saving those makes no further spill worth it.
        """
        if len(stages) == 1 or stages[0].overlaps or len({(stage.speed, stage.gpu) for stage in stages}) > 1:
            return split
        context = max(split.context / CONTEXT_SLACK, self.firm_context(split))
        layers = math.ceil(self._search.num_layers / len(stages))
        even = self._search.fastest(stages, Bounds(context, layers=layers), in_order=in_order)
        if even is None or even.seconds > limit:
            return split
        saved = split.surcharge_seconds - even.surcharge_seconds
        return even if saved >= -TIE_SECONDS and even.seconds + saved <= limit else split


class GivenContextChoice(ContextChoice):
    """Chooses the fastest split with the context that an owner has given. A longer one only decides between equals."""

    def ideal(self, members: Sequence[SpanHolder], best: Split, *, in_order: bool = False) -> Split:
        needed = self.for_target(members, best, in_order=in_order)
        stages, limit = [each for each in members if each.peer in needed.spans], needed.seconds * (1 + ROUNDING)
        longest = self._longest(stages, needed, lambda _: limit, in_order=in_order)
        return self._evened(stages, longest, limit, in_order=in_order)

    def for_target(self, members: Sequence[SpanHolder], best: Split, *, in_order: bool = False) -> Split:
        """A machine without the option may not reach that context with any span."""
        split = self._search.fastest(members, Bounds(self.target), in_order=in_order)
        return split or self._lowest_score(members, best, in_order=in_order)

    def fair_seconds(self, members: Sequence[SpanHolder], present: Split, best: Split) -> float:
        return self._score(self.for_target(members, best)) / context_price(self.firm_context(present))

    def head_contest(self, members: Sequence[SpanHolder], best: Split, with_head: SplitSearch) -> HeadContest | None:
        return self._scored_contest(members, self.for_target(members, best), with_head)


def _priced_context(split: Split) -> float:
    """Return as much of a split's context as is priced by its doublings."""
    return max(1, min(TARGET_CONTEXT, split.context))


def _doubled_seconds(split: Split, best: Split) -> float:
    """Return the time per token that `split` is worth for doubling the context of `best`, the fastest."""
    doublings = math.log2(_priced_context(split) / _priced_context(best))
    return _slowed(best, min(TARGET_SLOWDOWN, math.pow(DOUBLING_SLOWDOWN, doublings)))


def _surplus_seconds(needed: Split, split: Split) -> float:
    """Return the time per token that the further context of `split` is worth. The whole allowance must double it."""
    doublings = math.log2(split.context / needed.context) if split.context > needed.context else 0.0
    return needed.seconds * math.pow(SURPLUS_SLOWDOWN, min(1.0, doublings))


def _slowed(split: Split, factor: float) -> float:
    return split.seconds + (factor - 1) * max(split.seconds, MIN_TOKEN_SECONDS)
