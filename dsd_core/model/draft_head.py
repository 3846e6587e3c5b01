"""The backend-independent interface of a trained draft head, such as MTP, EAGLE-3 or DFlash."""

from collections.abc import Sequence
from typing import NamedTuple, Protocol

import numpy as np
from numpy.typing import NDArray

from dsd_core.decoding.choice.token_mask import TokenMask
from dsd_core.decoding.frames import HeadInfo
from dsd_core.model.interface import SessionKvCache, Span


class HeadInput(NamedTuple):
    """One row of a head's input: the target's tapped hidden states at `position`, and the token that follows."""

    position: int
    taps: bytes
    next_token: int


class BestLogits(NamedTuple):
    """Ascending token ids and their finite logits, both of shape [n]."""

    tokens: NDArray[np.int64]
    logits: NDArray[np.float32]


class DraftHead(Protocol):
    """A head beside the last span, used on that span's thread.

    It has a KV cache for each of the span's, which lives as long and holds a single sequence. Positions may be left out.
    """

    @property
    def info(self) -> HeadInfo: ...

    @property
    def layers(self) -> tuple[int, ...]:
        """The layers to tap for it, in increasing order. The model's layer count stands for the final hidden state."""

    def truncate(self, kv_cache: SessionKvCache, position: int) -> None:
        """Discard a session's inputs from `position` on."""

    def extend(self, kv_cache: SessionKvCache, inputs: Sequence[HeadInput]) -> None:
        """Add inputs with increasing positions, replacing any from the first of them on."""

    def best_logits(self, kv_cache: SessionKvCache, draft: int | None, count: int, mask: TokenMask | None) -> BestLogits | None:
        """Return the `count` best logits after the input just added, or after a `draft` chosen from the previous logits.

        Only tokens of the head's vocabulary and of `mask` count. Returns None if the head has no memory, its values overflow,
        or its block has ended.
        """

    def copy(self, source: SessionKvCache, target: SessionKvCache, length: int) -> None:
        """Start a new session with another's inputs for the first `length` positions."""


def head_of(span: Span) -> DraftHead | None:
    """Return a span's draft head. Backends without heads need not define the attribute."""
    return getattr(span, "draft_head", None)


def passes_taps(span: Span) -> bool:
    """Return whether a span's backend implements `TreeRows.taps`, as every backend with draft heads does."""
    return hasattr(span, "draft_head")
