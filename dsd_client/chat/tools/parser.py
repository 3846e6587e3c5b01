"""Splits a streamed completion into content and tool calls."""

import json
import re
import secrets
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

from pydantic_core import from_json

from dsd_client.chat.tools.argument_schema import ArgumentSchema
from dsd_client.chat.tools.arguments import Arguments, argument_parser
from dsd_client.detokenizer import overlap
from dsd_core.chat.tool_formats import CallFormat

NAME = re.compile(r"[a-zA-Z0-9_.-]+")
MAX_ESCAPE_LENGTH = len(r"\ud83d\ude42")


@dataclass(frozen=True, slots=True)
class ToolCallFragment:
    """A tool call delta. A delta with a `name` starts a call, and later ones carry fragments of its JSON arguments."""

    index: int
    arguments: str
    name: str = ""
    id: str = ""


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
        renamed = f"(?P=name){re.escape(form.renamed)}" if form.renamed else ""
        name, named = f"(?P<name>{NAME.pattern})", re.escape(form.named)
        self._header = re.compile(named + name if form.is_name_last else name + call_id + named + renamed)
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
    def pending(self) -> int:
        """The number of characters that were pushed and not yet returned."""
        return len(self._buffer)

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

        A call that was truncated before its name is dropped.
        """
        rest, self._buffer = self._buffer, ""
        tag = self._form.tag
        if self._form.is_message:
            tag = _first_tag(self._form.between) if self._follows_message else self._form.opens
        is_cut_off = bool(tag) and rest.lstrip("\n").startswith(tag)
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
        start = self._buffer.find(self._opens) if self._may_begin else -1
        certain = start if start >= 0 else len(self._buffer) - self._ambiguous_length
        text = self._buffer[:certain].rstrip("\n")
        self._buffer = self._buffer[len(text) :]
        self._emitted_text |= bool(text)
        return text or None

    @property
    def _opens(self) -> str:
        """The text that precedes the next tool call's name."""
        if self._follows_message:
            return self._form.between + self._form.opens
        return self._form.opens if self._in_list else self._form.first + self._form.opens

    @property
    def _follows_message(self) -> bool:
        """Whether the next call must first end the message of the content or of the last call."""
        return self._form.is_message and (self._in_content or self._emitted_text or self.calls > 0)

    @property
    def _may_begin(self) -> bool:
        """Whether a tool call may start here. Without a tag or a message of its own, it must be the whole completion."""
        return bool(self._form.tag) or self._form.is_message or not (self._emitted_text or self.calls)

    @property
    def _ambiguous_length(self) -> int:
        """The number of characters at the end of the buffer that may be the start of a tool call."""
        if not self._may_begin:
            return 0
        return len(self._buffer) if self._opens.startswith(self._buffer) else overlap(self._buffer, self._opens)

    # -- calls -------------------------------------------------------------------------------------------------------------

    def _begin_call(self) -> ToolCallFragment | None:
        opened = self._buffer.lstrip("\n") if self._may_begin else ""
        if not opened.startswith(self._opens):
            return None
        found = self._take_name(opened.removeprefix(self._opens))
        if found is None:
            return None
        name, self._buffer = found
        self._arguments = argument_parser(self._form, ArgumentSchema(self._tools.get(name)))
        self.calls += 1
        return ToolCallFragment(self.calls - 1, "", name, f"call_{secrets.token_hex(12)}")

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
        if not self._buffer.startswith(form.closes):
            return False
        rest = self._buffer.removeprefix(form.closes)
        if form.last:
            if rest.startswith(form.last):
                self._in_list, rest = False, rest.removeprefix(form.last)
            elif rest.startswith(form.between + form.opens):
                self._in_list, rest = True, rest.removeprefix(form.between)
            else:
                return False
        self._buffer, self._is_closing, self._emitted_text = rest, False, False
        return True
