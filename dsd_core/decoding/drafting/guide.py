"""Grammar-guided drafting for constrained decoding: forced tokens are drafted, and forbidden ones are filtered out.

A forced token is a free draft that is always accepted. The target's last stage applies the same grammar, so it never chooses
a forbidden token.
"""

from collections.abc import Sequence
from typing import Protocol

import numpy as np
from numpy.typing import NDArray

from dsd_core.decoding.events import DraftedToken
from dsd_core.decoding.ids import TokenId
from dsd_core.decoding.tree import TokenTree, TreeToken
from dsd_core.errors import UsageError

LIKELY_TOKEN_PROBABILITY = 0.95
"""The assumed probability that a model chooses the token that spells exactly the forced text. SmolLM2 always did; other
models may merge a quote with the next letter. `lookahead/reliability.py` calibrates it."""


class TokenConstraint(Protocol):
    """A grammar matcher that says which tokens may follow a partial completion. Its methods raise UsageError if matching
    fails."""

    def mask(self, path: NDArray[np.int64]) -> NDArray[np.uint8] | None: ...

    def forced(self, path: NDArray[np.int64]) -> Sequence[int]: ...

    def likely(self, path: NDArray[np.int64]) -> int | None: ...


class Guide:
    """Applies a grammar to the drafts of one session, whose completions begin at position `answer_at`.

    Raises UsageError if the committed completion cannot be continued. A draft branch that cannot be continued just ends.
    """

    def __init__(self, constraint: TokenConstraint, answer_at: int) -> None:
        self._constraint = constraint
        self._answer_at = answer_at
        self._completion = np.empty(0, dtype=np.int64)
        """The committed tokens of the current completion."""
        self._masked: TreeToken | None = None
        self._mask: NDArray[np.uint8] | None = None
        """The tokens allowed after `_masked`, one bit each. The candidates for a position are tested one after another."""

    def begin(self) -> None:
        """Reset the state for a new completion."""
        self._completion = self._completion[:0]

    def forced(self, tree: TokenTree, row: TreeToken) -> Sequence[TokenId]:
        """Return the tokens that the grammar forces after `row`, which is the tip or one of its descendants."""
        path = self._path(tree, row)
        try:
            forced = [TokenId(token) for token in self._constraint.forced(path)]
            if not forced and row is tree.tip:
                self._mask_after(tree, row)  # Only this call detects a dead end, where no stage could continue.
            return forced
        except UsageError:
            if row is tree.tip:
                raise
            return ()

    def likely(self, tree: TokenTree, row: TreeToken) -> DraftedToken | None:
        """Return the token that spells exactly the forced text after `row` when longer tokens are allowed too, or None."""
        try:
            token = self._constraint.likely(self._path(tree, row))
        except UsageError:
            return None
        return None if token is None else DraftedToken(TokenId(token), LIKELY_TOKEN_PROBABILITY)

    def allows(self, tree: TokenTree, row: TreeToken, token: TokenId) -> bool:
        """Return whether the grammar allows `token` after the tree token `row`."""
        try:
            mask = self._mask_after(tree, row)
        except UsageError:
            return False
        byte, bit = divmod(token, 8)
        return mask is not None and byte < mask.size and bool(mask.item(byte) >> bit & 1)

    def _mask_after(self, tree: TokenTree, row: TreeToken) -> NDArray[np.uint8] | None:
        if row is not self._masked:
            self._masked, self._mask = row, self._constraint.mask(self._path(tree, row))
        return self._mask

    def _path(self, tree: TokenTree, row: TreeToken) -> NDArray[np.int64]:
        new = tree.tokens[self._answer_at + len(self._completion) :]
        if new:
            self._completion = np.concatenate((self._completion, np.array(new, dtype=np.int64)))
        drafted = tree.last_tokens(row.id, row.position - tree.tip.position) if row is not tree.tip else []
        return np.concatenate((self._completion, np.array(drafted, dtype=np.int64)))
