"""Incremental parsers that convert tool call arguments from each model family's syntax to JSON."""

import json
import re
from typing import Protocol

from dsd_client.chat.tools.argument_schema import ArgumentSchema
from dsd_client.chat.tools.nested_arguments import NestedArguments
from dsd_core.chat.tool_formats import QUOTE, Braced, CallFormat, Keyed, Nested


class Arguments(Protocol):
    """An incremental parser for the arguments of one tool call."""

    is_complete: bool

    def take(self, held: str) -> tuple[str, str]:
        """Parse the buffered text `held`, and return the JSON that can be emitted and the unparsed remainder."""
        ...


def argument_parser(form: CallFormat, schema: ArgumentSchema) -> Arguments:
    match form.arguments:
        case Keyed() as keyed:
            return KeyedArguments(keyed, form.closes, schema)
        case Braced():
            return BracedArguments()
        case Nested():
            return NestedArguments(schema)
        case _:
            return JsonObject()


class JsonObject:
    """Parses streamed JSON arguments up to the closing brace, and normalises whitespace as `json.dumps` does."""

    def __init__(self) -> None:
        self.is_complete = False
        self._depth = 0
        self._in_string = False
        self._is_escaped = False

    def take(self, held: str) -> tuple[str, str]:
        emitted = ""
        for place, character in enumerate(held, start=1):
            emitted += character if self._in_string else f"{character} " if character in ",:" else character.strip()
            self._read(character)
            if self.is_complete:
                return emitted, held[place:]
        return emitted, ""

    def _read(self, character: str) -> None:
        if self._is_escaped:
            self._is_escaped = False
        elif self._in_string:
            self._is_escaped = character == "\\"
            self._in_string = character != '"'
        elif character == '"':
            self._in_string = True
        elif character in "{[":
            self._depth += 1
        elif character in "}]":
            self._depth -= 1
            self.is_complete = not self._depth


class KeyedArguments:
    """Parses arguments that are written between tags, and emits each as JSON once it is complete."""

    def __init__(self, form: Keyed, end: str, schema: ArgumentSchema) -> None:
        self.is_complete = False
        self._form = form
        self._end = end
        self._schema = schema
        self._count = 0
        named = "|".join(re.escape(each) for each in (form.named, form.named_json) if each)
        self._header = re.compile(f"{re.escape(form.opens)}(?P<name>.*?)(?P<named>{named})")

    def take(self, held: str) -> tuple[str, str]:
        emitted = ""
        while (argument := self._next(held)) is not None:
            name, value, held = argument
            emitted += f"{', ' if self._count else '{'}{json.dumps(name)}: {value}"
            self._count += 1
        if (rest := held.removeprefix(self._form.gap)).startswith(self._end):
            self.is_complete, held = True, rest
            emitted += "}" if self._count else "{}"
        return emitted, held

    def _next(self, held: str) -> tuple[str, str, str] | None:
        """Return the name of the first complete argument, the JSON of its value, and the text after it."""
        header = self._header.match(held)
        end = held.find(self._form.closes, header.end()) if header else -1
        if header is None or end < 0:
            return None
        name, value = header["name"], held[header.end() : end]
        if not self._form.named_json:
            value = self._schema.as_json(name, value)
        elif header["named"] == self._form.named:
            value = json.dumps(value, ensure_ascii=False)
        return name, value, held[end + len(self._form.closes) :]


class BracedArguments:
    """Converts Gemma's brace syntax to JSON, one punctuation mark, key, scalar or complete string at a time."""

    PIECE = re.compile(
        rf"(?P<text>{re.escape(QUOTE)}(?P<said>.*?){re.escape(QUOTE)})"
        r"|(?P<sign>[{}\[\],])|(?P<name>[^{}\[\],:<]+):|(?P<value>[^{}\[\],:<]+)(?=[,\]}])",
        re.DOTALL,
    )

    def __init__(self) -> None:
        self.is_complete = False
        self._depth = 0

    def take(self, held: str) -> tuple[str, str]:
        emitted = ""
        while not self.is_complete and (piece := self.PIECE.match(held)):
            emitted += self._json(piece)
            held = held[piece.end() :]
        return emitted, held

    def _json(self, piece: re.Match[str]) -> str:
        if piece["text"]:
            return json.dumps(piece["said"], ensure_ascii=False)
        if piece["name"]:
            return f"{json.dumps(piece['name'])}: "
        if piece["value"]:
            return piece["value"]
        sign = piece["sign"]
        self._depth += (sign in "{[") - (sign in "}]")
        self.is_complete = not self._depth
        return ", " if sign == "," else sign
