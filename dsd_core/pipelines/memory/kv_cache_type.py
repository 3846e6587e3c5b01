"""The choice between an f16 and a q8_0 KV cache for a span, where the user has set neither.

q8_0 nearly halves the cache, but changes the logits slightly and slows long conversations. So it buys only the context that
the user has asked for, or TARGET_CONTEXT, or much of the way there. It does so only if f16 lacks that context, or has to spill
more for it than q8_0 costs.
"""

from dataclasses import dataclass

from dsd_core.pipelines.memory.objective import CONTEXT_SLACK, MIN_CONTEXT_GAIN

AMPLE_CONTEXT_FACTOR = 1.25
"""A span that has had q8_0 returns to f16 once that holds this multiple of the needed context without spilling. Free memory
differs between starts, and each change of type makes the prefixes on the disk useless."""


@dataclass(frozen=True, slots=True)
class Candidate:
    """What a span gets with one type of KV cache."""

    context: int
    layer_units: float
    """One token's time in a conversation that has half of the needed context."""
    uses_gpu: bool


def prefers_quantised(plain: Candidate | None, quantised: Candidate | None, needed: int, last_type: str) -> bool:
    """Return whether to use q8_0 for `needed` tokens. A candidate is None if the span does not fit with its type.

    `last_type` is the type with which the span was last loaded, or "".
    """
    if quantised is None or plain is None:
        return quantised is not None
    if not quantised.uses_gpu:  # As on a machine without one, q8_0 would save no time.
        return False
    if last_type == "q8_0":
        return True
    slack = CONTEXT_SLACK if last_type == "f16" else 1.0
    is_faster = slack * quantised.layer_units < plain.layer_units
    if quantised.context >= needed:
        return is_faster or slack * plain.context < needed
    is_as_long = plain.context < min(needed, MIN_CONTEXT_GAIN * quantised.context)
    return (is_faster and is_as_long) or quantised.context >= slack * MIN_CONTEXT_GAIN * plain.context
