"""The safety net under rounds of speculation: a request stakes only what its drafts have gained, and a small allowance.

On a CPU, a round of wrong drafts takes as long as several tokens of plain decoding, and estimates can be wrong for a whole
answer. With this limit, no answer falls further behind plain decoding than the allowance. All amounts are in tokens' time.
"""

from collections.abc import Collection

from dsd_core.speculation.ids import TreeTokenId
from dsd_core.speculation.tree import TokenTree

FIRST_ALLOWANCE, TOKEN_ALLOWANCE = 2.0, 0.01
"""A request's initial allowance, which covers one or two rounds of three drafts, and its growth per committed token."""


class LossLimit:
    """The account of one request."""

    def __init__(self) -> None:
        self.balance = FIRST_ALLOWANCE
        self._staked: Collection[TreeTokenId] = ()

    def spend(self, tokens: float, drafts: Collection[TreeTokenId] = ()) -> None:
        """Pay for draft steps, or for the rows of a frame's `drafts`."""
        self.balance -= tokens
        self._staked = drafts

    def collect(self, tree: TokenTree) -> None:
        """Credit a round for each of the last frame's drafts that has been committed."""
        self.balance += sum(map(tree.has_committed, self._staked))
        self._staked = ()

    def on_committed(self) -> None:
        self.balance += TOKEN_ALLOWANCE
