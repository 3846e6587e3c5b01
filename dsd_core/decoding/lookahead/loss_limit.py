"""The safety net under rounds of speculation: a request stakes only what its drafts have gained, and a small allowance.

On a CPU, a round of wrong drafts takes as long as several tokens of plain decoding, and estimates can be wrong for a whole
answer. With this limit, no answer falls further behind plain decoding than the allowance. All amounts are in tokens' time.
"""

from collections.abc import Collection, Sequence

from dsd_core.decoding.ids import TokenId, TreeTokenId
from dsd_core.decoding.tree import TreeToken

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

    def on_committed(self, candidates: Sequence[TreeToken], choice: TokenId) -> None:
        """Credit a round if the committed token was verified in the frame of the one before."""
        self.balance += TOKEN_ALLOWANCE + any(draft.token == choice and draft.id in self._staked for draft in candidates)
