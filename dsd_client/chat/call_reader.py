"""What of an answer is text, and what is calls of tools, while it comes."""

import re
import secrets
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from dsd_client.answer_text import overlap
from dsd_client.chat.argument_schema import ArgumentSchema
from dsd_client.chat.call_arguments import Arguments, read_arguments
from dsd_client.chat.call_format import CallFormat

NAME = re.compile(r"[a-zA-Z0-9_.-]+")


@dataclass(frozen=True, slots=True)
class CallPart:
    """A call begins where there is a name. What follows are parts of its arguments' JSON."""

    index: int
    arguments: str
    name: str = ""
    id: str = ""


Part = str | CallPart


class CallReader:
    """Push text, take what is certain. A grammar has seen to it that what begins like a call is one. `tools` has the schemas of
    the arguments, for families that write down no types.

        text --first, opens, name, named--> arguments --> closing --closes--> text, or another call
    """

    def __init__(self, form: CallFormat, tools: Mapping[str, Any] | None = None) -> None:
        self.calls = 0
        """That have begun."""
        self._form = form
        call_id = f"(?:{re.escape(form.call_id.opens)}{form.call_id.pattern})?" if form.call_id else ""
        self._header = re.compile(f"(?P<name>{NAME.pattern}){call_id}{re.escape(form.named)}")
        self._tools = tools or {}
        self._held = ""
        self._said_text = False
        self._arguments: Arguments | None = None
        """Those that are being read."""
        self._is_closing = False
        self._in_list = False
        """Whether the next call needs no tag, or else the list ends."""

    @property
    def pending(self) -> int:
        """The number of characters that were pushed and not yet returned."""
        return len(self._held)

    def push(self, text: str) -> list[Part]:
        self._held += text
        parts: list[Part] = []
        while (part := self._next()) is not None:
            parts.append(part)
        return parts

    def flush(self) -> str:
        """At the end of the answer: the text that might have been the beginning of a call. Of one that was cut off there before
        it had a name nothing is said."""
        rest, self._held = self._held, ""
        is_cut_off = bool(self._form.tag) and rest.lstrip("\n").startswith(self._form.tag)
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
        """Up to where a call may begin. Line breaks before one are no part of the text."""
        if self._in_list:
            return None
        if self.calls and not self._said_text:
            self._held = self._held.lstrip("\n")
        start = self._held.find(self._opens) if self._may_begin else -1
        certain = start if start >= 0 else len(self._held) - self._doubtful
        text = self._held[:certain].rstrip("\n")
        self._held = self._held[len(text) :]
        self._said_text |= bool(text)
        return text or None

    @property
    def _opens(self) -> str:
        """What stands before a call's name."""
        return self._form.opens if self._in_list else self._form.first + self._form.opens

    @property
    def _may_begin(self) -> bool:
        """Without a tag a call is the whole answer."""
        return bool(self._form.tag) or not (self._said_text or self.calls)

    @property
    def _doubtful(self) -> int:
        """Length of the end of what is held that may belong to a call."""
        if not self._may_begin:
            return 0
        return len(self._held) if self._opens.startswith(self._held) else overlap(self._held, self._opens)

    # -- calls -------------------------------------------------------------------------------------------------------------

    def _begin_call(self) -> CallPart | None:
        opened = self._held.lstrip("\n") if self._may_begin else ""
        if not opened.startswith(self._opens):
            return None
        header = self._header.match(opened, len(self._opens))
        if header is None or header.end("name") == len(opened):
            return None
        self._held = opened[header.end() :]
        self._arguments = read_arguments(self._form, ArgumentSchema(self._tools.get(header["name"])))
        self.calls += 1
        return CallPart(self.calls - 1, "", header["name"], f"call_{secrets.token_hex(12)}")

    def _more_arguments(self, arguments: Arguments) -> CallPart | None:
        said, self._held = arguments.take(self._held)
        if arguments.is_complete:
            self._arguments, self._is_closing = None, True
        return CallPart(self.calls - 1, said) if said else None

    def _close(self) -> bool:
        """Whether all that closes a call is here. In a list it is known then whether another one follows."""
        form = self._form
        if not self._held.startswith(form.closes):
            return False
        rest = self._held.removeprefix(form.closes)
        if form.last:
            if rest.startswith(form.last):
                self._in_list, rest = False, rest.removeprefix(form.last)
            elif rest.startswith(form.between + form.opens):
                self._in_list, rest = True, rest.removeprefix(form.between)
            else:
                return False
        self._held, self._is_closing, self._said_text = rest, False, False
        return True
