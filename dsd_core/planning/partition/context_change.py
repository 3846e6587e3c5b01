"""Checks that one machine's wish for a longer context does not shorten the context of its swarm."""

import math
from collections.abc import Sequence

from dsd_core.errors import OutOfCapacity
from dsd_core.planning.memory.model_parts import ModelSize
from dsd_core.planning.partition.members import SpanHolder
from dsd_core.planning.partition.split_choice import SplitChoice
from dsd_core.planning.partition.splits import MAX_SEARCHED


def require_no_shorter_context(before: Sequence[SpanHolder], after: Sequence[SpanHolder], size: ModelSize, wanted: int) -> None:
    """Raise OutOfCapacity if the layers that a machine gives up for `wanted` tokens leave the others too little KV cache.

    `before` and `after` are the members with that machine's old and new offer. A large swarm has no single context.
    """
    if len(before) > MAX_SEARCHED:
        return
    choice = SplitChoice(len(size.layers), size.refused)
    present, future = choice.choose([each.pinned(each.span) for each in before]), choice.choose(after)
    if present and future and math.isfinite(present.context) and future.context < min(present.context, wanted):
        change = f"from about {present.context:,.0f} to {future.context:,.0f} tokens"
        advice = "add a machine, or raise --memory where that limit is set"
        raise OutOfCapacity(f"the other machines would get more layers, and the swarm's context would fall {change}", advice)
