"""Reads the arguments of a call while they come, and says them as JSON, however the family writes them."""

import json
import re
from typing import Protocol

from dsd_client.chat.argument_schema import ArgumentSchema
from dsd_client.chat.call_format import QUOTE, Braced, CallFormat, Keyed


class Arguments(Protocol):
    """Those of one call."""

    is_complete: bool

    def take(self, held: str) -> tuple[str, str]:
        """The JSON that is certain, and what of `held` is still to be read."""
        ...


def read_arguments(form: CallFormat, schema: ArgumentSchema) -> Arguments:
    match form.arguments:
        case Keyed() as keyed:
            return KeyedArguments(keyed, form.closes, schema)
        case Braced():
            return BracedArguments()
        case _:
            return JsonObject()


class JsonObject:
    """Finds its last brace, part by part."""

    def __init__(self) -> None:
        self.is_complete = False
        self._depth = 0
        self._in_string = False
        self._is_escaped = False

    def take(self, held: str) -> tuple[str, str]:
        for place, character in enumerate(held, start=1):
            self._read(character)
            if self.is_complete:
                return held[:place], held[place:]
        return held, ""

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
    """Each is told when it is there."""

    def __init__(self, form: Keyed, end: str, schema: ArgumentSchema) -> None:
        self.is_complete = False
        self._form = form
        self._end = end
        self._schema = schema
        self._count = 0

    def take(self, held: str) -> tuple[str, str]:
        said = ""
        while (argument := self._next(held)) is not None:
            name, value, held = argument
            said += f"{', ' if self._count else '{'}{json.dumps(name)}: {value}"
            self._count += 1
        if held.startswith(self._end):
            self.is_complete = True
            said += "}" if self._count else "{}"
        return said, held

    def _next(self, held: str) -> tuple[str, str, str] | None:
        """Return the next complete argument's name, its value as JSON, and the text that follows."""
        form = self._form
        named = "|".join(re.escape(each) for each in (form.named, form.named_json) if each)
        header = re.match(f"{re.escape(form.opens)}(.*?)({named})", held, re.DOTALL)
        if header is None or form.closes not in held[header.end() :]:
            return None
        name, (text, _, rest) = header[1], held[header.end() :].partition(form.closes)
        if not form.named_json:
            return name, self._schema.value(name).written(text), rest
        return name, text if header[2] == form.named_json else json.dumps(text, ensure_ascii=False), rest


class BracedArguments:
    """Piece by piece: signs, names, numbers and whole texts."""

    PIECE = re.compile(
        rf"(?P<text>{re.escape(QUOTE)}(?P<said>.*?){re.escape(QUOTE)})"
        r"|(?P<sign>[{}\[\],])|(?P<name>[^{}\[\],:<]+):|(?P<value>[^{}\[\],:<]+)(?=[,\]}])",
        re.DOTALL,
    )

    def __init__(self) -> None:
        self.is_complete = False
        self._depth = 0

    def take(self, held: str) -> tuple[str, str]:
        said = ""
        while not self.is_complete and (piece := self.PIECE.match(held)):
            said += self._json(piece)
            held = held[piece.end() :]
        return said, held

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
