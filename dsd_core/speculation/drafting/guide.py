"""Grammar-guided drafting for constrained decoding: forced tokens are drafted, and forbidden ones are filtered out.

A forced token is a free draft that is always accepted. The target's last stage applies the same grammar, so it never chooses
a forbidden token.

Masks are costly, so the client tests a draft against the grammar without computing one.
"""

from collections.abc import Sequence
from typing import Protocol

from dsd_core.errors import UsageError
from dsd_core.speculation.events import DraftedToken
from dsd_core.speculation.ids import TokenId, TreeTokenId
from dsd_core.speculation.sampling.history import History
from dsd_core.speculation.tree import TokenTree, TreeToken

MAX_FREE_ROWS = 1024
"""The tree tokens that are remembered as having no forced text. A policy asks about a draft again at every event."""
LIKELY_TOKEN_PROBABILITY = 0.95
"""The assumed probability that a model chooses the token that spells exactly the forced text. SmolLM2 always did; other
models may merge a quote with the next letter. `schedules/reliability.py` calibrates it."""


class TokenConstraint(Protocol):
    """A grammar matcher that says which tokens may follow a partial completion. Its methods raise UsageError if matching
    fails."""

    def allows(self, path: History, token: int) -> bool: ...

    def require_continuation(self, path: History) -> None: ...

    def forced(self, path: History) -> Sequence[int]: ...

    def likely(self, path: History) -> int | None: ...


class Guide:
    """Applies a grammar to the drafts of one session, whose completions begin at position `answer_at`.

    Raises UsageError if the committed completion cannot be continued. A draft branch that cannot be continued just ends.
    """

    def __init__(self, constraint: TokenConstraint, answer_at: int) -> None:
        self._constraint = constraint
        self._answer_at = answer_at
        self._completion = History()
        """The committed tokens of the current completion."""
        self._latest: tuple[TreeToken, History] | None = None
        """The latest tree token and its path. The candidates for a position are tested one after another."""
        self._free: set[TreeTokenId] = set()

    def begin(self) -> None:
        """Reset the state for a new completion."""
        self._completion, self._latest = History(), None
        self._free.clear()

    def forced(self, tree: TokenTree, row: TreeToken) -> Sequence[TokenId]:
        """Return the tokens that the grammar forces after `row`, which is the tip or one of its descendants."""
        if row.id in self._free and (row.children or row is not tree.tip):
            return ()
        path = self._path(tree, row)
        try:
            forced = [TokenId(token) for token in self._constraint.forced(path)]
            # Any allowed token rules out a dead end, and free text may repeat its last one.
            if not forced and row is tree.tip and not self._constraint.allows(path, row.token):
                self.require_continuation(tree)
            return forced
        except UsageError:
            if row is tree.tip:
                raise
            return ()

    def likely(self, tree: TokenTree, row: TreeToken) -> DraftedToken | None:
        """Return the token that spells exactly the forced text after `row` when longer tokens are allowed too, or None."""
        if row.id in self._free:
            return None
        try:
            token = self._constraint.likely(self._path(tree, row))
        except UsageError:
            return None
        if token is not None:
            return DraftedToken(TokenId(token), LIKELY_TOKEN_PROBABILITY)
        if len(self._free) >= MAX_FREE_ROWS:
            self._free.clear()
        self._free.add(row.id)
        return None

    def allows(self, tree: TokenTree, row: TreeToken, token: TokenId) -> bool:
        """Return whether the grammar allows `token` after the tree token `row`."""
        try:
            return self._constraint.allows(self._path(tree, row), token)
        except UsageError:
            return False

    def require_continuation(self, tree: TokenTree) -> None:
        """Raise UsageError if no stage could continue after the tip."""
        self._constraint.require_continuation(self._path(tree, tree.tip))

    def _path(self, tree: TokenTree, row: TreeToken) -> History:
        if self._latest is None or self._latest[0] is not row:
            if (known := self._answer_at + len(self._completion)) < len(tree.tokens):
                self._completion = self._completion.continued(len(self._completion), tree.tokens[known:])
            drafted = tree.last_tokens(row.id, row.position - tree.tip.position) if row is not tree.tip else []
            self._latest = row, self._completion.with_drafts(drafted)
        return self._latest[1]
