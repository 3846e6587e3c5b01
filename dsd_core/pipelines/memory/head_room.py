"""Whether a last span has the memory for a draft head, and how placement learns that.

A split depends only on the nodes' records, and every release must compute the same one. So a node states that a head does
not fit in a figure that all of them weigh: the context or the time of its last spans.
"""

from dataclasses import replace

from dsd_core.pipelines.memory.memory_plan import MAX_DRAFTER_SLOWDOWN, TARGET_CONTEXT
from dsd_core.pipelines.memory.tiers import TOLERANCE, SpanEstimate

MIN_CONTEXT_SHARE = 3 / 4
"""The share of a span's context that a head must leave, unless it leaves TARGET_CONTEXT."""
SPARED_CONTEXT_SHARE = 0.9
"""The share that a head must leave if it spares the context, unless it leaves AMPLE_CONTEXT and MIN_CONTEXT_SHARE."""
AMPLE_CONTEXT = 131_072
"""The whole context of most models. Gemma 4's KV cache is so small that a head's weights alone take a tenth of a longer one."""
HEADLESS_SHARE = 1 - 4 * TOLERANCE
"""The share of the target context that a span states at most if its head does not fit. It misses that target by more than a
profile's interpolation can err."""
HEADLESS_LAYERS = 0.8
"""The layers by which a span states to be slower if a head that spares the context does not fit. Placement then moves a
layer to another machine if that is not much slower. A whole layer or more would count as spilling (`own_speed.py`)."""


def has_room(alone: SpanEstimate, with_head: SpanEstimate | None, *, spares_context: bool) -> bool:
    """Return whether a head is worth the context and the speed that its memory costs. None means that it does not fit."""
    if with_head is None or with_head.layer_units > MAX_DRAFTER_SLOWDOWN * alone.layer_units:
        return False
    if spares_context:
        is_ample = with_head.context >= max(AMPLE_CONTEXT, MIN_CONTEXT_SHARE * alone.context)
        return is_ample or with_head.context >= SPARED_CONTEXT_SHARE * alone.context
    return with_head.context >= min(TARGET_CONTEXT, MIN_CONTEXT_SHARE * alone.context)


def stated_estimate(
    alone: SpanEstimate, with_head: SpanEstimate | None, max_context: int, *, spares_context: bool
) -> SpanEstimate:
    """Return what a node advertises for a last span of a model that has a head, and a context of `max_context` tokens.

    If the head does not fit, the span just misses the context that placement aims at. A split with the head then wins if
    there is one, and otherwise the model still gets all its layers, and nearly that context. A head that `spares_context`
    is traded against speed instead.
    """
    if with_head and has_room(alone, with_head, spares_context=spares_context):
        return with_head
    if spares_context:
        return replace(alone, layer_units=alone.layer_units + HEADLESS_LAYERS)
    return replace(alone, context=min(alone.context, int(HEADLESS_SHARE * min(TARGET_CONTEXT, max_context))))
