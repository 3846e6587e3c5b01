"""A conversation in the draft model's tokens, which follows the target's committed tokens."""

from array import array
from collections.abc import Sequence

from dsd_core.speculation.drafting.contexts import Contexts
from dsd_core.speculation.drafting.translation.translator import OPEN_TOKENS, Tokens, Translator
from dsd_core.speculation.ids import TokenId
from dsd_core.speculation.prefix import Trunk, common_prefix

CHECKPOINT_TOKENS = 64
"""The target's tokens between two states from which translation can resume after a rewind."""


class TranslatedText:
    """Translates only what has changed since the previous call.

    The latest few tokens may still merge with the next. They are handed out as the beginning of every tail, so that a merge
    replaces a branch in the drafter's KV cache, and never rewinds its trunk.
    """

    def __init__(self, translator: Translator) -> None:
        self._translator = translator
        self.source: Sequence[TokenId] = ()
        """The target's tokens that have been translated."""
        self._settled = Trunk(translator.start)
        self._open: Tokens = ()
        self._checkpoints: list[tuple[int, Tokens]] = []
        """The length of `_settled`, and `_open`, before every CHECKPOINT_TOKENS-th token of `source`."""

    def translate(self, contexts: Contexts) -> Contexts:
        """Return the same contexts in the drafter's tokens."""
        if contexts.trunk is not self.source:
            self._follow(contexts.trunk)
        tails = []
        for tail in contexts.tails:
            tokens = self._open
            for token in tail:
                tokens = self._translator.extended(tokens, token)
            tails.append(tokens)
        return Contexts(self._settled, tuple(tails))

    def _follow(self, source: Sequence[TokenId]) -> None:
        start, kept = common_prefix(self.source, source), len(self._settled)
        if start < len(self.source):
            checkpoint = start // CHECKPOINT_TOKENS
            start, (kept, self._open) = checkpoint * CHECKPOINT_TOKENS, self._checkpoints[checkpoint]
            del self._checkpoints[checkpoint:]
        added = array("q")
        for position, token in enumerate(source[start:], start):
            if position % CHECKPOINT_TOKENS == 0:
                self._checkpoints.append((kept + len(added), self._open))
            tokens = self._translator.extended(self._open, token)
            settled = max(len(tokens) - OPEN_TOKENS, 0 if kept or added else 1)  # A drafter needs a trunk.
            added.extend(tokens[:settled])
            self._open = tokens[settled:]
        if added or kept < len(self._settled):
            self._settled = self._settled.continued(kept, added)
        self.source = source
