"""Keeps reasoning out of the content if a model goes on with it after a forced closing tag, and then writes its own.

Text cannot be taken back from a stream, so what follows a forced tag is held back until a second tag, a tool call, the end of
the completion or a token limit decides what it is. A whole answer is parsed in the same way, and so has the same content.
"""

import re
from collections.abc import Sequence

from dsd_client.processing.detokenizer import overlap
from dsd_client.processing.output.output_parts import OutputPart, ReasoningDelta
from dsd_client.processing.output.spelled_tags import unmarked

MAX_QUOTE_CHARACTERS = 200
"""How far back on its line a closing tag's opening tag is looked for."""
MIN_HELD_TOKENS = 320
"""The tokens that may be held back after short reasoning. After longer reasoning, as many may be as it had.

So the wait for the content at most doubles, and the hold still covers all of an `answer_reserve` with its margin.
"""


class SecondClosing:
    """Filters the content after a forced closing. It drops `tags`, and turns the held text before the first into reasoning.

    A tag that follows `opens` on its line is quoted, as in a program that strips reasoning, and stays.
    """

    def __init__(self, opens: str, tags: Sequence[str]) -> None:
        self.partial_tag = ""
        """The end of the text so far, if a tag may begin with it."""
        self.undecided = ""
        """The text that is reasoning if a tag follows, and otherwise content."""
        self.has_reasoning = False
        """Whether the output has any reasoning so far, from which more is set apart."""
        self.reasoning_tokens = 0
        """The tokens that have turned out to be reasoning."""
        self._tags = tags
        self._pattern = re.compile(f"({'|'.join(map(re.escape, tags))})")
        self._opens = opens
        self._line = ""
        """The end of the current line, since the last tag."""
        self._is_holding = True
        self._held_tokens = 0
        self._has_dropped_tag = False
        self._has_content = False

    def push(self, text: str) -> list[OutputPart]:
        *closed, rest = self._pattern.split(self.partial_tag + text)
        parts = list[OutputPart]()
        for piece, tag in zip(closed[::2], closed[1::2], strict=True):
            parts += self._route(piece)
            is_quoted = self._opens in unmarked(self._line)
            self._line = ""
            parts += self._route(tag) if is_quoted else self._close()
        certain = len(rest) - max(overlap(rest, tag) for tag in self._tags)
        self.partial_tag = rest[certain:]
        return [*parts, *self._route(rest[:certain])]

    def count_token(self, thinking_tokens: int) -> list[OutputPart]:
        """Count a token after the forced tag, which `thinking_tokens` have preceded. Past the limit, end the hold."""
        self._held_tokens += 1
        return self.release() if self._held_tokens > max(MIN_HELD_TOKENS, thinking_tokens) else []

    def release(self) -> list[OutputPart]:
        """End the hold, and return the held text as content."""
        text = self._end_hold()
        self._has_content |= bool(text)
        return [text] if text else []

    def flush(self) -> list[OutputPart]:
        rest, self.partial_tag = self.partial_tag, ""
        return [*self._route(rest), *self.release()]

    def _close(self) -> list[OutputPart]:
        """Drop a tag, and return the held text as reasoning."""
        self._has_dropped_tag = True
        if self._is_holding:
            self.reasoning_tokens = self._held_tokens
        if not (thought := self._end_hold().strip()):
            return []
        return [ReasoningDelta(f"\n{thought}" if self.has_reasoning else thought)]

    def _end_hold(self) -> str:
        self._is_holding = False
        text, self.undecided = self.undecided, ""
        return text

    def _route(self, text: str) -> list[OutputPart]:
        self._line = (self._line + text).rpartition("\n")[2][-MAX_QUOTE_CHARACTERS:]
        if self._is_holding:
            self.undecided += text
            return []
        if self._has_dropped_tag and not self._has_content:
            text = text.lstrip("\n")
        self._has_content |= bool(text)
        return [text] if text else []
