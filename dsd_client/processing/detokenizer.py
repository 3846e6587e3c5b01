"""Incremental detokenization that never emits a partial character or part of a stop string."""

import codecs
from collections.abc import Collection, Sequence
from typing import Protocol

from dsd_client.processing.token_bytes import token_bytes


class TokenDecoder(Protocol):
    """The subset of a Hugging Face tokenizer that detokenization needs."""

    @property
    def all_special_ids(self) -> Sequence[int]: ...

    def decode(self, token_ids: list[int], *, skip_special_tokens: bool) -> str: ...


CONTEXT_TOKENS = 6
"""The number of preceding tokens decoded along with new ones, because some tokenizers drop a leading space."""
MAX_WINDOW_TOKENS = 2 * CONTEXT_TOKENS
"""The length at which the decoded window is cut back to its context. Cutting takes a second decode, so it is done rarely."""
MAX_LOOKBACK_TOKENS = 48
"""The maximum number of prompt tokens searched backwards for a character boundary."""
MAX_CHARACTER_TOKENS = 4
"""The maximum number of tokens per character, reached when each UTF-8 byte is a token."""
_INCOMPLETE = "\N{REPLACEMENT CHARACTER}"


class StopScanner:
    """Cuts streamed text before its first stop string, holding back what may be the start of one."""

    def __init__(self, stop: Sequence[str]) -> None:
        self.stopped = False
        self.matched: str | None = None
        """The stop string that was found."""
        self._stop = [text for text in stop if text]
        self._held = ""

    def note(self, token: int) -> None:
        """Take note of a token before its text is pushed. Only scanners that parse tags need it."""

    def push(self, text: str) -> str:
        """Return the text that is now known to precede any stop string."""
        if self.stopped:
            return ""
        if not self._stop:
            return text
        self._held += text
        found = [(at, stop) for stop in self._stop if (at := self._held.find(stop)) >= 0]
        if found:
            self.stopped = True
            start, self.matched = min(found)
            certain, self._held = self._held[:start], ""
            return certain
        keep = max((overlap(self._held, stop) for stop in self._stop), default=0)
        certain, self._held = self._held[: len(self._held) - keep], self._held[len(self._held) - keep :]
        return certain

    def flush(self) -> str:
        """Return the text that was held back."""
        rest, self._held = self._held, ""
        return rest


class Detokenizer:
    """An incremental detokenizer: push committed tokens, and receive the text that is safe to emit.

    The end of the prompt serves as context, because some tokenizers drop a leading space. Text that may start a stop string is
    held back until that is decided. Push nothing once `stopped` is set. Special tokens are skipped unless in `marks`.
    """

    def __init__(
        self,
        tokenizer: TokenDecoder,
        prompt: Sequence[int],
        stop: Sequence[str] | StopScanner = (),
        marks: Collection[int] = (),
    ) -> None:
        self._tokenizer = tokenizer
        self._hidden = frozenset(special_ids(tokenizer)).difference(marks) if marks else None
        self._scanner = stop if isinstance(stop, StopScanner) else StopScanner(stop)
        self._window = self._context(list(prompt[-MAX_LOOKBACK_TOKENS:]))
        self._shown = self._whole_characters(self._window)

    @property
    def stopped(self) -> bool:
        return self._scanner.stopped

    @property
    def stop_string(self) -> str | None:
        return self._scanner.matched

    def push(self, token: int) -> str:
        """Add a token and return the text that is now safe to emit, excluding a stop string and anything after it."""
        self._window.append(token)
        self._scanner.note(token)
        return self._scanner.push(self._new_text())

    def flush(self, *, is_cut: bool = False) -> str:
        """Return the text still held back at the end of the completion. A second call returns an empty string.

        A completion that `is_cut` ends before a partial character, which its continuation then generates whole.
        """
        text = self._before_cut_character(self._window) if is_cut else self._decode(self._window)
        rest = text[len(self._shown) :]
        self._shown += rest
        return self._scanner.push(rest) + self._scanner.flush()

    def _new_text(self) -> str:
        text = self._decode(self._window)
        if text.endswith(_INCOMPLETE):
            return ""
        added, self._shown = text[len(self._shown) :], text
        if len(self._window) >= MAX_WINDOW_TOKENS:
            self._shorten_window()
        return added

    def _shorten_window(self) -> None:
        """Drop old context tokens, unless that would change the decoded text, for example by splitting a character."""
        window = self._window[-CONTEXT_TOKENS:]
        text = self._decode(window)
        if text and self._shown.endswith(text):
            self._window, self._shown = window, text

    def _context(self, prompt: list[int]) -> list[int]:
        """Return the last few tokens of the prompt, starting at a character boundary."""
        for count in range(CONTEXT_TOKENS, MAX_LOOKBACK_TOKENS):
            if not self._decode(prompt[-count:]).startswith(_INCOMPLETE):
                return prompt[-count:]
        return prompt[-MAX_LOOKBACK_TOKENS:]

    def _whole_characters(self, tokens: list[int]) -> str:
        """Decode `tokens`, omitting a trailing partial character that the completion will finish."""
        beginnings = (tokens[: max(0, len(tokens) - cut)] for cut in range(MAX_CHARACTER_TOKENS))
        return max((self._decode(beginning).rstrip(_INCOMPLETE) for beginning in beginnings), key=len)

    def _before_cut_character(self, tokens: list[int]) -> str:
        """Decode `tokens` without the first bytes of a last character. Unlike `_whole_characters`, it keeps invalid bytes."""
        text = self._decode(tokens)
        if not text.endswith(_INCOMPLETE):
            return text
        pieces = [token_bytes(self._tokenizer, token) for token in tokens[-MAX_CHARACTER_TOKENS:]]
        decoder = codecs.getincrementaldecoder("utf-8")("replace")
        decoder.decode(b"".join(pieces))
        partial = len(decoder.getstate()[0])
        if not partial:  # No later token could mend these bytes.
            return text
        # With byte fallback, a partial character also garbles the whole ones in its run of bytes.
        are_single_bytes = all(len(piece) == 1 for piece in pieces[-partial:])
        return self._decode(tokens[:-partial]) if are_single_bytes else text[:-1]

    def _decode(self, tokens: list[int]) -> str:
        if self._hidden is None:
            return self._tokenizer.decode(tokens, skip_special_tokens=True)
        return self._tokenizer.decode([token for token in tokens if token not in self._hidden], skip_special_tokens=False)


def special_ids(tokenizer: TokenDecoder) -> set[int]:
    """Return the tokens that decoding skips. transformers leaves unnamed ones, such as Mistral's, out of `all_special_ids`."""
    added = getattr(tokenizer, "added_tokens_decoder", {})
    return {*tokenizer.all_special_ids, *(id_ for id_, token in added.items() if token.special)}


def overlap(text: str, stop: str) -> int:
    """Return the length of the longest suffix of `text` that is a proper prefix of `stop`."""
    longest = min(len(text), len(stop) - 1)
    return next((length for length in range(longest, 0, -1) if text.endswith(stop[:length])), 0)
