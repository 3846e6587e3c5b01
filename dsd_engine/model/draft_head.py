"""The backend-independent interface of a trained draft head, such as MTP, EAGLE-3 or DFlash."""

from typing import Protocol

from dsd_core.speculation.frames import HeadInfo
from dsd_engine.model.interface import SessionKvCache, Span


class DraftHead(Protocol):
    """A head beside the last span, which drafts within `Span.compute` for tapped rows (`SampleRequest.on_drafts`).

    It has a KV cache for each of the span's, which lives as long and holds a single sequence. Positions may be left out.
    """

    @property
    def info(self) -> HeadInfo: ...

    @property
    def layers(self) -> tuple[int, ...]:
        """The layers to tap for it, in increasing order. The model's layer count stands for the final hidden state."""

    def copy(self, source: SessionKvCache, target: SessionKvCache, length: int) -> None:
        """Start a new session with another's inputs for the first `length` positions."""


def head_of(span: Span) -> DraftHead | None:
    """Return a span's draft head. Backends without heads need not define the attribute."""
    return getattr(span, "draft_head", None)


def passes_taps(span: Span) -> bool:
    """Return whether a span's backend implements `TreeRows.taps`, as every backend with draft heads does."""
    return hasattr(span, "draft_head")
