"""Splits a streamed completion into reasoning, content and tool calls."""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from typing import Any

from dsd_client.processing.detokenizer import overlap
from dsd_client.processing.output.harmony_parser import HarmonyParser
from dsd_client.processing.output.inkling_parser import InklingParser
from dsd_client.processing.output.message_parser import MessageParser
from dsd_client.processing.output.output_format import OutputFormat
from dsd_client.processing.output.output_parts import OutputPart, ReasoningDelta
from dsd_client.processing.output.second_closing import SecondClosing
from dsd_client.processing.output.spelled_tags import SpelledTags, unmarked
from dsd_client.processing.output.tool_calls.parser import ToolCallFragment, ToolCallParser
from dsd_client.processing.results import Token
from dsd_engine.chat.reasoning_formats import GPT_OSS_REASONING, INKLING_REASONING, ReasoningTags
from dsd_engine.chat.tool_formats import NAMESPACE

__all__ = ["OutputParser", "OutputPart", "ReasoningDelta", "reasoning_in", "text_in"]

MESSAGE_PARSERS: Mapping[ReasoningTags | None, type[MessageParser]] = {
    GPT_OSS_REASONING: HarmonyParser,
    INKLING_REASONING: InklingParser,
}
"""The parsers of the formats whose messages come in any order, by their reasoning tags."""


def text_in(parts: Sequence[OutputPart]) -> str:
    return "".join(part for part in parts if isinstance(part, str))


def reasoning_in(parts: Sequence[OutputPart]) -> str:
    return "".join(part.text for part in parts if isinstance(part, ReasoningDelta))


class OutputParser:
    """An incremental parser of completions. `read` returns the parts that are unambiguous so far, and `flush` the rest."""

    def __init__(self, form: OutputFormat, tools: Mapping[str, Any] | None = None) -> None:
        self._thinking_tokens = 0
        self._thinking_characters = 0
        self._form = form
        self._second_closing: SecondClosing | None = None
        """Filters the content once the reasoning has been closed by force."""
        self._has_reasoning = False
        self._parser: MessageParser | _TagParser
        if parser := MESSAGE_PARSERS.get(form.thoughts):
            names = (tools or ()) if form.calls else None
            self._parser = parser(names, is_thinking=form.is_thinking, in_content=form.continues_content)
        else:
            self._parser = _TagParser(form, tools)
        # The grammar lets NAMESPACE be spelled out: see `TaggedRules.closing`.
        self._spelled = SpelledTags({tag: form.token_ids[tag] for tag in form.tags - {NAMESPACE} if tag in form.token_ids})

    @property
    def calls(self) -> int:
        """The number of tool calls started so far."""
        return self._parser.calls

    @property
    def is_thinking(self) -> bool:
        return self._parser.is_thinking

    @property
    def thinking_tokens(self) -> int:
        """The number of reasoning tokens that `read` has seen."""
        return self._thinking_tokens + (self._second_closing.reasoning_tokens if self._second_closing else 0)

    @property
    def undecided(self) -> str:
        """The text after a forced closing tag that may yet turn out to be reasoning; see `SecondClosing`."""
        return self._second_closing.undecided if self._second_closing else ""

    @property
    def held(self) -> str:
        """The text that was pushed and not yet returned, after any that is `undecided`."""
        filtered = self._second_closing.partial_tag if self._second_closing else ""
        return unmarked(filtered + self._parser.held)

    @property
    def pending(self) -> int:
        """The number of characters that were pushed and not yet returned."""
        return len(self.held)

    def read(self, tokens: Iterable[Token], rest: str = "") -> list[OutputPart]:
        """Parse the text of `tokens`, then `rest`, and count the reasoning tokens in `thinking_tokens`."""
        parts = list[OutputPart]()
        for token in tokens:
            if self._second_closing is None and (token.is_forced or self._has_spent_budget):
                self._expect_second_closing()
            self.note(token.id)
            parts += self.push(token.text)
            if self._parser.is_thinking:
                self._thinking_tokens += 1
                self._thinking_characters += len(token.text)
            elif self._second_closing and self._may_reason_on:
                parts += map(_unmarked, self._second_closing.count_token(self._thinking_tokens))
        return [*parts, *self.push(rest)]

    def read_whole(self, output: Sequence[Token]) -> list[OutputPart]:
        """Parse a finished output, of which nothing has been streamed. The result is that of a stream."""
        return [*self.read(output), *self.flush()]

    def note(self, token: int) -> None:
        """Announce the token whose text is pushed next. Without this, a spelled-out tag counts like its token."""
        self._spelled.note(token)

    def push(self, text: str) -> list[OutputPart]:
        return self._filtered(self._parser.push(self._spelled.mark(text)))

    def flush(self) -> list[OutputPart]:
        parts = self._filtered(self._parser.flush())
        return [*parts, *map(_unmarked, self._second_closing.flush())] if self._second_closing else parts

    @property
    def _has_spent_budget(self) -> bool:
        budget = self._form.budget
        return budget is not None and budget.is_spent(self._thinking_tokens, self._thinking_characters)

    @property
    def _may_reason_on(self) -> bool:
        """Whether reasoning has been closed, and the model may ignore that. One with a switch knows an empty block."""
        has_closed = isinstance(self._parser, _TagParser) and self._parser.had_reasoning
        return has_closed and (self._has_reasoning or self._form.continues_reasoning or not self._form.has_switch)

    def _expect_second_closing(self) -> None:
        """Start to filter the content. A parser of messages reads a second closing tag as the end of a message anyway."""
        tags = self._form.thoughts
        if tags is not None and isinstance(self._parser, _TagParser) and not self._form.is_json:
            closing = list(filter(None, (tags.closes, tags.content)))
            self._second_closing = SecondClosing(tags.opens.strip(), closing)

    def _filtered(self, parts: Sequence[OutputPart]) -> list[OutputPart]:
        filtered = list[OutputPart]()
        for part in parts:
            self._has_reasoning |= isinstance(part, ReasoningDelta)
            if self._second_closing is None:
                filtered.append(part)
            elif isinstance(part, str):
                self._second_closing.has_reasoning |= self._has_reasoning
                if not self._may_reason_on:
                    filtered += self._second_closing.release()
                filtered += self._second_closing.push(part)
            elif isinstance(part, ReasoningDelta):
                filtered.append(part)
            else:
                filtered += [*self._second_closing.flush(), part]
        return list(map(_unmarked, filtered))


def _unmarked(part: OutputPart) -> OutputPart:
    match part:
        case str():
            return unmarked(part)
        case ReasoningDelta():
            return ReasoningDelta(unmarked(part.text))
        case ToolCallFragment():
            return replace(part, arguments=unmarked(part.arguments))


class _TagParser:
    """Parses a completion whose reasoning stands between fixed tags, before its content and calls."""

    def __init__(self, form: OutputFormat, tools: Mapping[str, Any] | None) -> None:
        self.is_thinking = form.is_thinking
        self._form = form
        self._calls = ToolCallParser(form.calls, tools) if form.calls else None
        self._buffer = ""
        self._may_reason = form.thoughts is not None
        """Whether reasoning may still follow, because the content has not started."""
        self._emitted_reasoning = form.continues_reasoning
        """Whether any text of the current reasoning block has been emitted."""
        self.had_reasoning = False

    @property
    def calls(self) -> int:
        return self._calls.calls if self._calls else 0

    @property
    def held(self) -> str:
        return (self._calls.held if self._calls else "") + self._buffer

    def push(self, text: str) -> list[OutputPart]:
        self._buffer += text
        parts: list[OutputPart] = []
        while self._may_reason and (thought := self._next_reasoning()) is not None:
            parts += [ReasoningDelta(thought)] if thought else []
        if not self._may_reason and (rest := self._take_content()):
            parts += self._calls.push(rest) if self._calls else [rest]
        return parts

    def flush(self) -> list[OutputPart]:
        rest, self._buffer = self._buffer, ""
        if self.is_thinking:
            return [ReasoningDelta(rest.rstrip("\n"))] if rest.strip("\n") else []
        if self._may_reason and (self.had_reasoning or self._form.text) and self._is_cut_header(rest.lstrip("\n")):
            return []
        parts: list[OutputPart] = []
        if self._calls:
            parts += self._calls.push(rest)
            rest = self._calls.flush()
        return [*parts, *([rest] if rest else [])]

    def _take_content(self) -> str:
        """Consume the buffer up to the possible start of the content's closing tag, and return it without that tag."""
        closes = self._form.text_closes
        *closed, rest = self._buffer.split(closes) if closes else [self._buffer]
        certain = len(rest) - overlap(rest, closes)
        self._buffer = rest[certain:]
        return "".join(closed) + rest[:certain]

    def _is_cut_header(self, rest: str) -> bool:
        """Test whether the completion ended before the first text of a message or of the content."""
        assert self._form.thoughts is not None
        headers = (self._form.thoughts.opens, self._form.text) if self._form.text else ("",)
        return any(header.startswith(rest) for header in headers)

    def _next_reasoning(self) -> str | None:
        """Return the next reasoning fragment: "" if only a tag was consumed, None if input runs out or the content starts."""
        assert self._form.thoughts is not None
        if self.is_thinking:
            return self._read_reasoning(self._form.thoughts.closes)
        prefix = self._buffer.lstrip("\n")
        if prefix.startswith(self._form.thoughts.opens):
            self.is_thinking, self._buffer = True, prefix.removeprefix(self._form.thoughts.opens)
            return ""
        headers = self._form.content_headers
        if prefix and not any(_may_become(tag, prefix) for tag in (self._form.thoughts.opens, *headers)):
            self._may_reason = False
            header = next(filter(prefix.startswith, headers), "")
            if self.had_reasoning or header:
                self._buffer = prefix.removeprefix(header)
            if header and self._calls:
                self._calls.start_content()
        return None

    def _read_reasoning(self, closes: str) -> str | None:
        """Consume reasoning up to the tag `closes`, a call or enclosed content, without the newlines at both ends."""
        if not self._emitted_reasoning:
            self._buffer = self._buffer.lstrip("\n")
        content_opens = self._form.text if self._form.text_closes else ""
        reasoning, ends = self._buffer, list(filter(None, (closes, self._form.early_call_tag, content_opens)))
        if found := [at for end in ends if (at := reasoning.find(end)) >= 0]:
            self.is_thinking, self._emitted_reasoning, self.had_reasoning = False, False, True
            self._buffer = reasoning[min(found) :].removeprefix(closes)
            return reasoning[: min(found)].rstrip("\n")
        certain = reasoning[: len(reasoning) - max(overlap(reasoning, end) for end in ends)].rstrip("\n")
        self._buffer = reasoning[len(certain) :]
        self._emitted_reasoning |= bool(certain)
        return certain or None


def _may_become(tag: str, prefix: str) -> bool:
    return len(prefix) < len(tag) and tag.startswith(prefix)
