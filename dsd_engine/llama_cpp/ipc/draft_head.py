"""The limit of sessions, the inputs and the logits that a draft head in the worker shares with the parent."""

from collections.abc import Sequence
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from dsd_core.speculation.sampling.token_mask import MaskedLogits, TokenMask, are_allowed
from dsd_engine.llama_cpp.ipc.bfloat16 import from_bfloat16

SEQUENCES = 32
"""Maximum sessions in the head's KV cache at once."""


class HeadInput(NamedTuple):
    """One row of a head's input: the target's tapped hidden states at `position` in bfloat16, and the token that follows."""

    position: int
    taps: bytes
    next_token: int


class TapLayout(NamedTuple):
    """How a row of taps, [layers, parts, width], becomes the head's input."""

    order: list[int]
    """The index among the tapped layers of each one that the head reads."""
    streams: int
    """The leading parts of a tap, whose mean it reads."""
    width: int

    def states(self, inputs: Sequence[HeadInput]) -> NDArray[np.float32]:
        """Return the head's input states, [rows, len(order) * width]."""
        tapped = from_bfloat16(b"".join([row.taps for row in inputs])).reshape(len(inputs), -1)
        if tapped.shape[1] == self.width and len(self.order) == 1:
            return tapped
        parts = tapped.reshape(len(inputs), max(self.order) + 1, -1, self.width)
        means: NDArray[np.float32] = parts[:, self.order, : self.streams].mean(axis=2)
        return means.reshape(len(inputs), -1)


class HeadLogits(NamedTuple):
    """A head's logits [n] for one position, valid until its next pass, and their ids [n] unless those are 0, 1, ..."""

    values: NDArray[np.float32]
    tokens: NDArray[np.int64] | None = None

    def within(self, mask: TokenMask) -> "HeadLogits":
        """Return those that a grammar allows. The others are left out, or are -inf."""
        if self.tokens is not None:
            is_allowed = are_allowed(mask, self.tokens)
            return HeadLogits(self.values[is_allowed], self.tokens[is_allowed])
        with MaskedLogits(self.values, mask) as (masked, allowed):
            return HeadLogits(masked.copy() if allowed is None else masked[allowed], allowed)


class TappedPart(NamedTuple):
    """The rows that a pass has of a frame for the head. Usually that is all of them."""

    session: int
    head_session: int
    skipped_from: int | None
    """The lowest position that was computed without taps since the previous part, if any."""
    rows: Sequence[Sequence[int]]
    """Each row's place in the pass, id, parent, token and position."""
    is_last: bool
    freed: Sequence[int]
    keep: int
    depth: int
    has_grammar: bool
    feeds_next: bool
