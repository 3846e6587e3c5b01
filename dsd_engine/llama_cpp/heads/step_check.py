"""Compares a head's batched and trimmed steps with its plain ones, on its own weights and device, whenever a node loads it.

Both rely on what llama.cpp does not promise: the order of a pass's rows, and that a device can multiply by a part of a matrix.
"""

from collections.abc import Callable, Sequence

import numpy as np

from dsd_core.speculation.drafting.vocabulary_ranges import TokenRange
from dsd_engine.llama_cpp.ipc.draft_head import HeadLogits
from dsd_engine.model.output_error import TOLERANCE

SESSIONS = (0, 1)
STEPS = 3
"""CUDA replays a graph from its third equal run on."""

RunSteps = Callable[[Sequence[int], int, TokenRange | None], list[list[HeadLogits | None]]]
"""Lets some trial sessions draft so many steps together within a range, and returns each step's logits for each of them."""


def step_fault(run: RunSteps, ranges: Sequence[TokenRange]) -> str:
    """Return how the batched or trimmed steps differ from plain ones beyond rounding, or "" if they do not."""
    alone = [run([session], STEPS, None) for session in SESSIONS]
    together = run(SESSIONS, STEPS, None)
    for session in SESSIONS:
        errors = [_error(batched[session], plain[0]) for batched, plain in zip(together, alone[session], strict=True)]
        if not (error := float(np.median(errors))) <= TOLERANCE:  # Rounding may pick another expert now and then.
            return f"its batched steps differ from single ones by {error:.0%}"

    trials: list[tuple[Sequence[int], int, TokenRange, list[list[HeadLogits | None]]]]
    trials = [(SESSIONS, STEPS, kept, together) for kept in ranges[:1]]
    trials += [(SESSIONS[:1], STEPS if kept is ranges[0] else 1, kept, alone[0]) for kept in ranges]
    for sessions, steps, kept, whole in trials:
        for found, expected in zip(run(sessions, steps, kept), whole, strict=False):
            error = float(np.max([_error(*pair, kept.stop) for pair in zip(found, expected, strict=True)]))
            if not error <= TOLERANCE:  # NaN is wrong too
                return f"its trimmed steps differ from whole ones by {error:.0%}"
    return ""


def _error(found: HeadLogits | None, whole: HeadLogits | None, stop: int = 0) -> float:
    """Return the RMS error relative to the logits' spread: that of the first `stop` logits or of the others, if larger."""
    if found is None or whole is None:
        return 0.0 if found is whole else 1.0
    expected = whole.values if found.tokens is None else whole.values[found.tokens]
    if (np.isfinite(found.values) != (is_known := np.isfinite(expected))).any():  # EAGLE-3 knows only some tokens.
        return 1.0
    squares = np.square(found.values[is_known].astype(np.float64) - expected[is_known])
    largest = max([part.mean() for part in np.split(squares, [stop]) if part.size], default=0.0)
    return float(np.sqrt(largest) / expected[is_known].std()) if largest else 0.0
