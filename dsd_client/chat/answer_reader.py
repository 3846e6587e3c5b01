"""Splits a streamed completion into reasoning, content and tool calls."""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from dsd_client.answer_text import overlap
from dsd_client.chat.answer_format import AnswerFormat
from dsd_client.chat.call_reader import CallPart, CallReader
from dsd_client.results import Token


@dataclass(frozen=True, slots=True)
class Thought:
    """A fragment of the reasoning that a model writes before its content."""

    text: str


AnswerPart = str | CallPart | Thought


def text_in(parts: Sequence[AnswerPart]) -> str:
    return "".join(part for part in parts if isinstance(part, str))


def thoughts_in(parts: Sequence[AnswerPart]) -> str:
    return "".join(part.text for part in parts if isinstance(part, Thought))


class AnswerReader:
    """An incremental parser of completions. `push` returns the parts that are unambiguous so far, and `flush` the rest."""

    def __init__(self, form: AnswerFormat, tools: Mapping[str, Any] | None = None) -> None:
        self._form = form
        self._calls = CallReader(form.calls, tools) if form.calls else None
        self._held = ""
        self._is_thinking = form.is_thinking
        self._may_think = form.thoughts is not None
        """Whether reasoning may still follow, because the content has not started."""
        self._said_thought = False
        """Whether any text of the current reasoning block has been emitted."""
        self._has_thought = False
        self.thinking_tokens = 0

    def read(self, tokens: Iterable[Token], rest: str = "") -> list[AnswerPart]:
        """Parse the text of `tokens`, then `rest`, and count the reasoning tokens in `thinking_tokens`."""
        parts = list[AnswerPart]()
        for token in tokens:
            parts += self.push(token.text)
            self.thinking_tokens += self._is_thinking
        return [*parts, *self.push(rest)]

    @property
    def calls(self) -> int:
        """The number of tool calls started so far."""
        return self._calls.calls if self._calls else 0

    @property
    def pending(self) -> int:
        """The number of characters that were pushed and not yet returned."""
        return len(self._held) + (self._calls.pending if self._calls else 0)

    def push(self, text: str) -> list[AnswerPart]:
        self._held += text
        parts: list[AnswerPart] = []
        while self._may_think and (thought := self._next_thought()) is not None:
            parts += [Thought(thought)] if thought else []
        if not self._may_think and self._held:
            rest, self._held = self._held, ""
            parts += self._calls.push(rest) if self._calls else [rest]
        return parts

    def flush(self) -> list[AnswerPart]:
        rest, self._held = self._held, ""
        if self._is_thinking:
            return [Thought(rest.rstrip("\n"))] if rest.strip("\n") else []
        if self._has_thought and self._may_think and not rest.strip("\n"):
            return []
        parts: list[AnswerPart] = []
        if self._calls:
            parts += self._calls.push(rest)
            rest = self._calls.flush()
        return [*parts, *([rest] if rest else [])]

    def _next_thought(self) -> str | None:
        """Return the next reasoning fragment: "" if only a tag was consumed, None if input runs out or the content starts."""
        assert self._form.thoughts is not None
        if self._is_thinking:
            return self._thought(self._form.thoughts.closes)
        begun = self._held.lstrip("\n")
        if begun.startswith(self._form.thoughts.opens):
            self._is_thinking, self._held = True, begun.removeprefix(self._form.thoughts.opens)
            return ""
        if begun and not any(_may_become(tag, begun) for tag in (self._form.thoughts.opens, self._form.text)):
            self._may_think = False
            if self._has_thought or (self._form.text and begun.startswith(self._form.text)):
                self._held = begun.removeprefix(self._form.text)
        return None

    def _thought(self, closes: str) -> str | None:
        """Consume reasoning up to the tag `closes`, dropping the newlines at both ends of the block."""
        if not self._said_thought:
            self._held = self._held.lstrip("\n")
        said, closed, rest = self._held.partition(closes)
        if closed:
            self._is_thinking, self._said_thought, self._has_thought, self._held = False, False, True, rest
            return said.rstrip("\n")
        certain = said[: len(said) - overlap(said, closes)].rstrip("\n")
        self._held = said[len(certain) :]
        self._said_thought |= bool(certain)
        return certain or None


def _may_become(tag: str, begun: str) -> bool:
    return len(begun) < len(tag) and tag.startswith(begun)
