"""The ways in which other llama.cpp releases compute a span differently from the pinned one.

Build 9222 and xllamacpp 2026.9.10809 cannot split most sliding-window models. Build 9222 also lacks the newest architectures,
and splits Qwen's hybrids only at every fourth layer.
"""

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class Quirks:
    """The deviations of one llama.cpp release that restrict how a model is split. The defaults describe the pinned release."""

    ignores_patterns: bool = False
    """Whether it uses an architecture's default period of sliding-window layers instead of the span file's per-layer list."""
    is_early: bool = False
    """Whether it is as old as build 9222, which aborts if every layer of a span slides, derives a hybrid's recurrent layers
    from their index, and has other names for some graph tensors.
    """
    rolls_back_states: bool = False
    """Whether it rolls recurrent states back as `recurrent/pool.py` describes. Earlier releases compute wrong logits."""


NO_QUIRKS = Quirks()
