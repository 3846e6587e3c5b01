"""Incremental parsers that convert tool call arguments from each model family's syntax to JSON."""

import json
import re
from collections.abc import Sequence
from typing import Protocol

from dsd_client.processing.detokenizer import overlap
from dsd_client.processing.output.spelled_tags import unmarked
from dsd_client.processing.output.tool_calls.argument_schema import (
    ArgumentSchema,
    as_json,
    escaped,
    may_be_string,
    must_be_string,
)
from dsd_client.processing.output.tool_calls.nested_arguments import NestedArguments
from dsd_client.processing.output.tool_calls.python_arguments import PythonArguments
from dsd_engine.chat.python_calls import Pythonic
from dsd_engine.chat.tool_formats import PYTHON_LITERALS, QUOTE, Braced, CallFormat, Keyed, Nested
from dsd_engine.grammar.cases import Case


class Arguments(Protocol):
    """An incremental parser for the arguments of one tool call."""

    is_complete: bool

    def take(self, held: str) -> tuple[str, str]:
        """Parse the buffered text `held`, and return the JSON that can be emitted and the unparsed remainder."""
        ...


def argument_parser(form: CallFormat, schema: ArgumentSchema) -> Arguments:
    match form.arguments:
        case Keyed() as keyed:
            return KeyedArguments(keyed, form.spellings("closes"), schema)
        case Braced():
            return BracedArguments()
        case Nested():
            return NestedArguments(schema)
        case Pythonic():
            return PythonArguments()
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
    """Parses arguments that are written between tags. A value streams as soon as its type is certain."""

    def __init__(self, form: Keyed, ends: Sequence[str], schema: ArgumentSchema) -> None:
        self.is_complete = False
        self._form = form
        self._ends = tuple(ends)
        self._schema = schema
        self._count = 0
        self._value: _KeyedValue | None = None
        spellings = filter(None, (form.named, form.named_json, form.variant and form.variant[0]))
        # The lookahead waits for a longer spelling.
        named = f"(?P<named>(?>{'|'.join(map(re.escape, spellings))}))(?=.|\n)"
        self._header = re.compile(rf"\s*{re.escape(form.opens)}(?P<name>.*?){named}")

    def take(self, held: str) -> tuple[str, str]:
        emitted = ""
        while True:
            if self._value is not None:
                fragment, held = self._value.take(held)
                emitted += fragment
                if not self._value.is_complete:
                    return emitted, held
                self._value = None
            if (header := self._header.match(held)) is None:
                break
            emitted += f"{', ' if self._count else '{'}{json.dumps(header['name'])}: "
            self._count += 1
            self._value = _KeyedValue(self._form, header["named"], self._schema.member(header["name"]))
            held = held[header.end() :]
        if (rest := held.lstrip()).startswith(self._ends):
            self.is_complete, held = True, rest
            emitted += "}" if self._count else "{}"
        return emitted, held


class _KeyedValue:
    """Parses one value of a Keyed format, from the tag `named` to its closing tag."""

    def __init__(self, form: Keyed, named: str, cases: Sequence[Case]) -> None:
        self.is_complete = False
        self._cases = cases
        self._writes_python = form.writes_python
        self._is_marked_string = bool(form.named_json) and named == form.named
        self._is_json = named == form.named_json if form.named_json else not may_be_string(cases)
        self._is_streaming = False
        self._closes = [form.closes]
        if form.variant and named == form.variant[0]:
            self._closes = [form.variant[1], *(["\n" + form.variant[1]] if form.closes.startswith("\n") else [])]
        self._closes_empty = form.closes[1:] if named.endswith("\n") and form.closes.startswith("\n") else None
        """The closing tag of an empty string, which may share its newline with `named`."""

    def take(self, held: str) -> tuple[str, str]:
        if self._is_json and not self._is_streaming and not held.startswith(("[", "{")):
            held = unmarked(held)  # The grammar lets the tag after a number be spelled out.
        if self._closes_empty and not self._is_streaming:
            if held.startswith(self._closes_empty):
                held = "\n" + held
            elif self._closes_empty.startswith(held):
                return "", held
        if found := [(at, tag) for tag in self._closes if (at := held.find(tag)) >= 0]:
            end, tag = min(found)
            self.is_complete = True
            return self._last_piece(unmarked(held[:end])), held[end + len(tag) :]
        certain = held[: len(held) - max(overlap(held, tag) for tag in self._closes)]
        if not (self._is_streaming or self._has_certain_type(certain)):
            return "", held
        opening = "" if self._is_streaming or self._is_json else '"'
        self._is_streaming = True
        return opening + (certain if self._is_json else escaped(certain)), held[len(certain) :]

    def _has_certain_type(self, start: str) -> bool:
        if self._is_json:
            return start.startswith(("[", "{"))
        return self._is_marked_string or must_be_string(self._cases, start)

    def _last_piece(self, text: str) -> str:
        if self._is_json:
            return text if self._is_streaming else PYTHON_LITERALS.get(text, text)
        if self._is_streaming:
            return f'{escaped(text)}"'
        return f'"{escaped(text)}"' if self._is_marked_string else as_json(self._cases, text, writes_python=self._writes_python)


class BracedArguments:
    """Converts Gemma's brace syntax to JSON, one punctuation mark, key, scalar or piece of a string at a time."""

    PIECE = re.compile(
        rf'\s*(?:(?P<quote>{re.escape(QUOTE)}|")|(?P<sign>[{{}}\[\],])'
        r'|(?P<name>[^{}\[\],:<"\s][^{}\[\],:<]*):|(?P<value>[^{}\[\],:<"\s]+)(?=[,\]}]))'
    )
    JSON_TEXT = re.compile(r'(?:[^"\\]|\\.)*')

    def __init__(self) -> None:
        self.is_complete = False
        self._depth = 0
        self._quote = ""
        """The mark that opened the current string: QUOTE, or JSON's own. It is empty outside strings."""

    def take(self, held: str) -> tuple[str, str]:
        emitted = ""
        while not self.is_complete:
            if self._quote:
                fragment, held = self._string(held)
                emitted += fragment
            if self._quote or (piece := self.PIECE.match(held)) is None:
                break
            emitted += self._json(piece)
            held = held[piece.end() :]
        return emitted, held

    def _string(self, held: str) -> tuple[str, str]:
        """Consume as much of the open string as is certain, and its closing quote if that has come."""
        if self._quote == QUOTE:
            end = held.find(QUOTE) if QUOTE in held else len(held) - overlap(held, QUOTE)
            fragment = escaped(held[:end])
        else:
            fragment = self.JSON_TEXT.findall(held)[0]
            end = len(fragment)
        if not held.startswith(self._quote, end):
            return fragment, held[end:]
        rest, self._quote = held[end + len(self._quote) :], ""
        return f'{fragment}"', rest

    def _json(self, piece: re.Match[str]) -> str:
        if piece["quote"]:
            self._quote = piece["quote"]
            return '"'
        if piece["name"]:
            return f"{json.dumps(piece['name'])}: "
        if piece["value"]:
            return PYTHON_LITERALS.get(piece["value"], piece["value"])
        sign = piece["sign"]
        self._depth += (sign in "{[") - (sign in "}]")
        self.is_complete = not self._depth
        return ", " if sign == "," else sign
