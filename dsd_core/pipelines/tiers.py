"""What a span costs on a machine whose first layers lie in fast memory and whose later ones spill into slower memory."""

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class SpanEstimate:
    """How a machine would serve a span."""

    layer_units: float
    """One token's time in the span's layers, without the LM head. The unit is one layer in the machine's fastest memory."""
    context: int
    """The tokens that one session may use."""
    spills: bool = False
    """A part of the span lies in slower memory."""
