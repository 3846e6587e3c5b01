"""Keeps a second closing tag out of the content. A model whose reasoning was closed by force may go on, and close it again."""

import re
from collections.abc import Sequence

from dsd_client.chat.output_parts import OutputPart, ReasoningDelta
from dsd_client.chat.spelled_tags import unmarked
from dsd_client.detokenizer import overlap

MAX_QUOTE_CHARACTERS = 200
"""How far back on its line a closing tag's opening tag is looked for."""


class SecondClosing:
    """Filters the content after a forced closing. It drops `tags`, and turns what precedes them into reasoning.

    A tag that follows `opens` on its line is quoted, as in a program that strips reasoning, and stays.
    A stream cannot know that a tag will come. For a finished output, `due` is the `dropped` of an earlier pass.
    """

    def __init__(self, opens: str, tags: Sequence[str], due: int) -> None:
        self.held = ""
        self.has_reasoning = False
        """Whether the output has any reasoning so far, from which more is set apart."""
        self.dropped = 0
        """The number of tags so far."""
        self._due = due
        self._tags = tags
        self._pattern = re.compile(f"({'|'.join(map(re.escape, tags))})")
        self._opens = opens
        self._line = ""
        """The end of the current line, since the last tag."""
        self._has_content = False
        self._thought = ""
        """The text so far that precedes a tag which is due."""

    def push(self, text: str) -> list[OutputPart]:
        *closed, rest = self._pattern.split(self.held + text)
        parts = list[OutputPart]()
        for piece, found in zip(closed[::2], closed[1::2], strict=True):
            parts += self._route(piece)
            is_quoted = self._opens in unmarked(self._line)
            self._line = ""
            if is_quoted:
                parts += self._route(found)
                continue
            self.dropped += 1
            if thought := self._thought.strip():
                parts.append(ReasoningDelta(f"\n{thought}" if self.has_reasoning else thought))
                self.has_reasoning = True
            self._thought = ""
        certain = len(rest) - max(overlap(rest, tag) for tag in self._tags)
        self.held = rest[certain:]
        return [*parts, *self._route(rest[:certain])]

    def flush(self) -> list[OutputPart]:
        rest, self.held = self.held, ""
        return self._route(rest)

    def _route(self, text: str) -> list[OutputPart]:
        self._line = (self._line + text).rpartition("\n")[2][-MAX_QUOTE_CHARACTERS:]
        if self.dropped < self._due:
            self._thought += text
            return []
        if self.dropped and not self._has_content:
            text = text.lstrip("\n")
        self._has_content |= bool(text)
        return [text] if text else []
