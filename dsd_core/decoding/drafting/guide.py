"""What a grammar says of a session's drafts: which must follow, and which never can.

A token that must follow is a draft that is always right, and costs nobody a thought. The target's last stage asks the same
grammar: what that forbids is never chosen.
"""

from collections.abc import Sequence
from typing import Protocol

import numpy as np
from numpy.typing import NDArray

from dsd_core.decoding.events import DraftedToken
from dsd_core.decoding.ids import TokenId
from dsd_core.decoding.tree import TokenTree, TreeNode
from dsd_core.errors import UsageError

CHANCE_OF_LIKELY = 0.95
"""The chance that a model takes the token which spells exactly what must follow. SmolLM2 always did; others may join a quote
and the first letter. What drafts are worth is learned anyway (lookahead/reliability.py)."""


class Allowance(Protocol):
    """What may follow an answer's tokens (dsd_core/grammar/matcher.py). All raise UsageError where nobody can tell."""

    def allowed(self, path: NDArray[np.int64]) -> NDArray[np.int64] | None: ...

    def forced(self, path: NDArray[np.int64]) -> Sequence[int]: ...

    def likely(self, path: NDArray[np.int64]) -> int | None: ...


class Guide:
    """For one session, whose answers begin at `answer_at`. Raises UsageError where the answer itself cannot go on; a draft that
    leads to such a place only ends there."""

    def __init__(self, allowance: Allowance, answer_at: int) -> None:
        self._allowance = allowance
        self._answer_at = answer_at
        self._said = np.empty(0, dtype=np.int64)
        """Committed tokens of the answer."""

    def begin(self) -> None:
        """Another answer does."""
        self._said = self._said[:0]

    def forced(self, tree: TokenTree, node: TreeNode) -> Sequence[TokenId]:
        """The tokens that must follow a node, which is the tip or hangs below it."""
        path = self._path(tree, node)
        try:
            forced = [TokenId(token) for token in self._allowance.forced(path)]
            if not forced and node is tree.tip:
                self._allowance.allowed(path)  # That nothing is shows only here, and no stage could go on.
            return forced
        except UsageError:
            if node is tree.tip:
                raise
            return ()

    def likely(self, tree: TokenTree, node: TreeNode) -> DraftedToken | None:
        """The token that spells what must follow a node, where longer ones would do as well."""
        try:
            token = self._allowance.likely(self._path(tree, node))
        except UsageError:
            return None
        return None if token is None else DraftedToken(TokenId(token), CHANCE_OF_LIKELY)

    def allows(self, tree: TokenTree, node: TreeNode, token: TokenId) -> bool:
        """Whether a token may follow the node."""
        try:
            allowed = self._allowance.allowed(self._path(tree, node))
        except UsageError:
            return False
        if allowed is None:
            return False
        place = int(np.searchsorted(allowed, token))
        return place < allowed.size and int(allowed[place]) == token

    def _path(self, tree: TokenTree, node: TreeNode) -> NDArray[np.int64]:
        new = tree.tokens[self._answer_at + len(self._said) :]
        if new:
            self._said = np.concatenate((self._said, np.array(new, dtype=np.int64)))
        drafted = tree.last_tokens(node.id, node.position - tree.tip.position) if node is not tree.tip else []
        return np.concatenate((self._said, np.array(drafted, dtype=np.int64)))
