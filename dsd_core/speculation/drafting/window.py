"""The part of a long context that a draft model sees.

    context    | first tokens | skipped | latest tokens |        the model reads both ends as one text

The window moves in jumps, since each move costs a prefill. N-gram lookup still searches the whole context.
"""

from collections.abc import Sequence

from dsd_core.speculation.ids import TokenId
from dsd_core.speculation.prefix import Trunk, as_array, common_prefix

FIRST_TOKENS = 4
"""Attention collapses without a text's first tokens (StreamingLLM, arXiv 2309.17453)."""
MIN_TAIL_TOKENS = 1024
"""The latest tokens that a move keeps, unless more are new. In a window of 8,192 tokens, moves then add a seventh at most."""
MAX_TAIL_SHARE = 3 / 4
"""The share of a window that a move may fill. The rest is for the answer."""


class ContextWindow:
    """Follows one growing context. A move costs only the new tokens, if there are at least MIN_TAIL_TOKENS of them."""

    def __init__(self, text: Sequence[TokenId] = (), skipped: int = 0) -> None:
        self.text = text
        self.skipped = skipped
        first = Trunk(text[:FIRST_TOKENS])
        self._visible = first.continued(len(first), as_array(text, FIRST_TOKENS + skipped))

    @property
    def visible(self) -> Trunk:
        return self._visible

    def follow(self, text: Sequence[TokenId], limit: int) -> "ContextWindow":
        """Return the window of at most `limit` tokens over `text`: this one, unless it had to move."""
        common = common_prefix(self.text, text)
        is_rewound = self.skipped and common <= FIRST_TOKENS + self.skipped
        if is_rewound or len(text) - self.skipped > limit:
            tail = min(max(len(text) - common, MIN_TAIL_TOKENS), int(MAX_TAIL_SHARE * limit))
            return ContextWindow(text, 0 if len(text) <= limit else max(0, len(text) - tail - FIRST_TOKENS))
        self._visible = self._visible.continued(common - self.skipped, as_array(text, common))
        self.text = text
        return self
