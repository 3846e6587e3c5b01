"""Refuses a text that far exceeds the context length, without tokenizing all of it."""

from collections.abc import Callable, Sequence

from dsd_core.errors import PromptTooLong

PIECE_CHARACTERS = 4096
"""The length of the pieces in which a text is counted. Each occupies the tokenizer for a few milliseconds."""
MAX_TOKENS_PER_CUT = 16
"""The most tokens that a cut between two pieces adds, by splitting a word, a character sequence or a control token."""
EXACT_COUNT_RATIO = 1.25
"""Texts of up to this many context lengths pass, so that their error has the exact count. Agents compact by that excess."""
MAX_UNCOUNTED_BYTES_PER_TOKEN = 8
"""A text that is on course to fit passes uncounted once its rest has at most this many bytes per token of context."""

Encode = Callable[[str], Sequence[int]]


def refuse_oversized(text: str, context: int | None, encode: Encode, counted: int = 0) -> None:
    """Raise PromptTooLong if `text`, after `counted` tokens, far exceeds `context`. A text that passes may still be too long.

    The work is bounded by `context`, not by the text. Without a `context`, every text passes.
    """
    if context is None or len(text) <= PIECE_CHARACTERS:
        return
    threshold, uncounted_bytes = EXACT_COUNT_RATIO * context, _size(text)
    tokens_per_byte = 1.0  # A token covers at least one byte.
    for start in range(0, len(text), PIECE_CHARACTERS):
        is_bounded = uncounted_bytes <= MAX_UNCOUNTED_BYTES_PER_TOKEN * context
        if is_bounded and counted + tokens_per_byte * uncounted_bytes <= threshold:
            return
        piece = text[start : start + PIECE_CHARACTERS]
        tokens = len(encode(piece))
        tokens_per_byte = tokens / _size(piece)
        counted += tokens - MAX_TOKENS_PER_CUT
        uncounted_bytes -= _size(piece)
        refuse_count(counted, context)


def refuse_count(counted: int, context: int | None) -> None:
    """Raise PromptTooLong if the `counted` tokens of a prompt's beginning far exceed `context`."""
    if context is not None and counted > EXACT_COUNT_RATIO * context:
        raise PromptTooLong.of(counted, context, is_lower_bound=True)


def _size(text: str) -> int:
    return len(text) if text.isascii() else len(text.encode(errors="surrogatepass"))
