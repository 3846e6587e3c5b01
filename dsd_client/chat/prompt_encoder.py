"""Tokenizes a rendered chat in cached segments, so that a turn costs only its new messages.

    <|im_start|>user ... <|im_end|> <|im_start|>assistant ... <|im_end|> <|im_start|>user ...
    |--------- segment 1 ---------|                           |--------- segment 3 ---------|
                         |----------------- segment 2 -----------------|

Tokenizers split a text at its control tokens first, and never merge across one. But a control token may strip the white space
beside it, or make SentencePiece add a space. So both neighbours include it, and see what they would see in the whole text.
"""

from collections.abc import Iterator, Sequence
from functools import partial

from dsd_client.processing.control_tokens import ControlTokens
from dsd_client.processing.prompt_length import PIECE_CHARACTERS, refuse_count, refuse_oversized
from dsd_client.processing.target_model import TargetModel
from dsd_client.processing.token_cache import TokenCache

MIN_SEGMENT_CHARACTERS = 256
"""Shorter messages share a segment, since a call to the tokenizer's process costs about as much as this text does."""


class PromptEncoder:
    """Tokenizes the texts of one prompt. Raises PromptTooLong as soon as they have far more than `context` tokens."""

    def __init__(self, target: TargetModel, cache: TokenCache, context: int | None = None) -> None:
        self._target = target
        self._control = ControlTokens.of(target.tokenizer)
        self._cache = cache
        self._context = context
        self._counted = 0
        """The tokens of the earlier texts."""

    def encode(self, text: str, *, continues: bool = False) -> list[int]:
        """Return what `ControlTokens.encode` does for the whole text, without added special tokens."""
        tokens: list[int] = []
        for start, stop, shared in self._segments(text):
            if start > PIECE_CHARACTERS:  # A short prompt is always counted exactly.
                refuse_count(self._counted + len(tokens), self._context)
            own = self._segment(text[start:stop], len(tokens), continues and shared is None)
            if shared is not None and [*tokens[-1:], *own[:1]] != [shared, shared]:
                # The tokenizer reads no control token here, for example because it composes its end with an accent.
                tokens = list(self._segment(text, 0, continues))
                break
            tokens[-1:] = own
        self._counted += len(tokens)
        return tokens

    def refuse_oversized(self, text: str, counted: int = 0) -> None:
        """Raise PromptTooLong if `text`, after `counted` tokens, far exceeds the context. Asking again tokenizes nothing."""
        refuse_oversized(text, self._context, partial(self._cache.tokens, encode=self._tokenize), counted)

    def _segments(self, text: str) -> Iterator[tuple[int, int, int | None]]:
        """Yield each segment's start and stop, and the id of the control token that it shares with the one before."""
        start, shared = 0, None
        while boundary := self._control.next_boundary(text, start + MIN_SEGMENT_CHARACTERS):
            yield start, boundary.end(), shared
            start, shared = boundary.start(), self._control.numbers[boundary.group()]
        yield start, len(text), shared

    def _segment(self, text: str, counted: int, continues: bool) -> Sequence[int]:
        def within_context(text: str) -> list[int]:
            self.refuse_oversized(text, self._counted + counted)
            return self._tokenize(text, continues)

        return self._cache.tokens(text, within_context, continues=continues)

    def _tokenize(self, text: str, continues: bool = False) -> list[int]:
        return self._control.encode(text, self._target, add_special_tokens=False, continues=continues)
