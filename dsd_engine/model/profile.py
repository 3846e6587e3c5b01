"""The part of the model interface with which a backend measures itself for a benchmark report."""

from typing import Protocol, runtime_checkable

from dsd_core.wire.profile import GraphCounts, PlainTimes


@runtime_checkable
class ProfiledSpan(Protocol):
    """A `Span` that can measure its backend."""

    def graph_counts(self) -> GraphCounts:
        """Count the passes since the backend started."""

    def time_plain_passes(self) -> PlainTimes | None:
        """Time passes for a few seconds. Return None unless the span ends the model, and there is memory to spare."""
