"""Splits a streamed completion into content and tool calls."""

import json
import re
import secrets
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

from pydantic_core import from_json

from dsd_client.processing.detokenizer import overlap
from dsd_client.processing.output.tool_calls.argument_schema import ArgumentSchema
from dsd_client.processing.output.tool_calls.arguments import Arguments, argument_parser
from dsd_engine.chat.tool_formats import CallFormat

NAME = re.compile(r"[a-zA-Z0-9_.-]+")
MAX_ESCAPE_LENGTH = len(r"\ud83d\ude42")


@dataclass(frozen=True, slots=True)
class ToolCallFragment:
    """A tool call delta. A delta with a `name` starts a call, and later ones carry fragments of its JSON arguments."""

    index: int
    arguments: str
    name: str = ""
    id: str = ""

    @classmethod
    def start(cls, index: int, name: str) -> "ToolCallFragment":
        """Return the first delta of a call, with a new id."""
        return cls(index, "", name, f"call_{secrets.token_hex(12)}")


Part = str | ToolCallFragment


def partial_arguments(arguments: str) -> dict[str, Any]:
    """Parse a call's JSON arguments as far as they go, including the start of an unfinished string."""
    for end in range(len(arguments), max(0, len(arguments) - MAX_ESCAPE_LENGTH), -1):
        with suppress(ValueError):  # The text ends within an escape sequence.
            parsed = from_json(arguments[:end], allow_partial="trailing-strings")
            return parsed if isinstance(parsed, dict) else {}
    return {}


def _first_tag(tags: str) -> str:
    return tags[: tags.index(">") + 1]


def _spelling_at(text: str, spellings: Sequence[str]) -> str | None:
    """Return the longest spelling that `text` starts with. Return None if there is none, or if a longer one may still come."""
    if any(len(each) > len(text) and each.startswith(text) for each in spellings):
        return None
    return max(filter(text.startswith, spellings), key=len, default=None)


class ToolCallParser:
    """An incremental tool call parser, which relies on a grammar to ensure that every call is well formed.

    `tools` holds the argument schemas, for formats that do not mark value types. The parser's states are:

        text --first, opens, name, named--> arguments --> closing --closes--> text, or another call
    """

    def __init__(self, form: CallFormat, tools: Mapping[str, Any] | None = None) -> None:
        self.calls = 0
        """The number of tool calls started so far."""
        self._form = form
        call_id = f"(?:{re.escape(form.call_id.opens)}{form.call_id.pattern})?" if form.call_id else ""
        leading_id = form.leading_id.pattern + re.escape(form.leading_id.closes) if form.leading_id else ""
        renamed = f"(?P=name){re.escape(form.renamed)}" if form.renamed else ""
        name, named = f"(?P<name>{NAME.pattern})", f"(?:{'|'.join(map(re.escape, form.spellings('named')))})"
        self._header = re.compile(named + name if form.is_name_last else leading_id + name + call_id + named + renamed)
        self._tools = tools or {}
        self._buffer = ""
        self._emitted_text = False
        self._arguments: Arguments | None = None
        """The parser of the current call's arguments, or None outside the arguments."""
        self._is_closing = False
        self._in_list = False
        """Whether the parser is inside a list of calls, where the next call has no leading tag."""
        self._in_content = False

    @property
    def held(self) -> str:
        """The text that was pushed and not yet returned."""
        return self._buffer

    def start_content(self) -> None:
        """Note that the header of the content was read, so that a call must now start a new message."""
        self._in_content = True

    def push(self, text: str) -> list[Part]:
        self._buffer += text
        parts: list[Part] = []
        while (part := self._next()) is not None:
            parts.append(part)
        return parts

    def flush(self) -> str:
        """Return the text that was held back as the possible start of a call, once the completion has ended.

        A call that was truncated before its name is dropped. One that has its closing tag but no valid name stays text.
        """
        rest, self._buffer = self._buffer, ""
        closing = self._form.last or self._form.closes
        if "<" in closing and closing in rest and not (self._arguments or self._is_closing):
            return rest
        tags = self._form.spellings("tag") if self._form.tag else list(self._form.variants.first)
        if self._form.is_message:
            tags = [_first_tag(self._form.between) if self._follows_message else self._form.opens]
        is_cut_off = rest.lstrip("\n").startswith(tuple(tags))
        is_within = self._arguments or self._is_closing or self._in_list or is_cut_off
        return "" if is_within or (self.calls and not rest.strip()) else rest

    def _next(self) -> Part | None:
        if self._arguments is not None:
            return self._more_arguments(self._arguments)
        if self._is_closing and not self._close():
            return None
        return self._begin_call() or self._more_text()

    # -- text --------------------------------------------------------------------------------------------------------------

    def _more_text(self) -> str | None:
        """Consume content up to the possible start of a tool call. Newlines before a call are not content."""
        if self._in_list:
            return None
        if self.calls and not self._emitted_text:
            self._buffer = self._buffer.lstrip("\n")
        text = self._buffer[: min(map(self._possible_start, self._openings), default=None)].rstrip("\n")
        self._buffer = self._buffer[len(text) :]
        self._emitted_text |= bool(text)
        return text or None

    @property
    def _openings(self) -> Sequence[str]:
        """The texts that may precede the next tool call's name. Without a tag or a message, no call follows content."""
        form = self._form
        if self._follows_message:
            return [form.between + form.opens]
        if form.tag or form.is_message:
            return form.spellings("opens") if self._in_list else form.spellings("first", "opens")
        if self._emitted_text:
            return []
        return [text.lstrip("\n") for text in form.spellings("between" if self.calls else "first", "opens")]

    @property
    def _follows_message(self) -> bool:
        """Whether the next call must first end the message of the content or of the last call."""
        return self._form.is_message and (self._in_content or self._emitted_text or self.calls > 0)

    def _possible_start(self, opening: str) -> int:
        """Return the first place in the buffer at which `opening` starts or may turn out to, or else the buffer's length."""
        if self._form.tag or self._form.is_message:
            start = self._buffer.find(opening)
            return start if start >= 0 else len(self._buffer) - overlap(self._buffer, opening)
        return 0 if opening.startswith(self._buffer.lstrip("\n")[: len(opening)]) else len(self._buffer)

    # -- calls -------------------------------------------------------------------------------------------------------------

    def _begin_call(self) -> ToolCallFragment | None:
        opened = self._buffer.lstrip("\n")
        if (opening := _spelling_at(opened, self._openings)) is None:
            return None
        found = self._take_name(opened.removeprefix(opening))
        if found is None:
            return None
        name, self._buffer = found
        self._arguments = argument_parser(self._form, ArgumentSchema(self._tools.get(name)))
        self.calls += 1
        return ToolCallFragment.start(self.calls - 1, name)

    def _take_name(self, call: str) -> tuple[str, str] | None:
        """Return a call's name and its text from the arguments on, without the name; None until the name is complete."""
        start = 0
        if self._form.is_name_last:
            try:
                start = json.JSONDecoder().raw_decode(call)[1]
            except (ValueError, RecursionError):
                return None
        header = self._header.match(call, start)
        if header is None or header.end("name") == len(call):
            return None
        return header["name"], call[:start] + call[header.end() :]

    def _more_arguments(self, arguments: Arguments) -> ToolCallFragment | None:
        fragment, self._buffer = arguments.take(self._buffer)
        if arguments.is_complete:
            self._arguments, self._is_closing = None, True
        return ToolCallFragment(self.calls - 1, fragment) if fragment else None

    def _close(self) -> bool:
        """Consume a call's closing delimiter, or return False if more input is needed.

        In a list of calls, this waits until it is clear whether another call follows.
        """
        form = self._form
        if (closes := _spelling_at(self._buffer, form.spellings("closes"))) is None:
            return False
        rest = self._buffer.removeprefix(closes)
        if form.last:
            if last := _spelling_at(rest, form.spellings("last")):
                self._in_list, rest = False, rest.removeprefix(last)
            elif rest.startswith(form.between + form.opens):
                self._in_list, rest = True, rest.removeprefix(form.between)
            else:
                return False
        self._buffer, self._is_closing, self._emitted_text = rest, False, False
        return True
