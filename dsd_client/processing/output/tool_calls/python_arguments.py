"""Converts the keyword arguments of a call in Python to JSON, as they are generated."""

import json
import re

from dsd_client.processing.output.tool_calls.argument_schema import escaped
from dsd_engine.chat.tool_formats import PYTHON_LITERALS

KEYWORD = re.compile(r"\s*,?\s*(?:(?P<end>(?=\)))|(?P<name>[^=,)\s][^=]*)=)")
"""Matches what follows an argument: the end of the call, or the next one's name."""
PIECE = re.compile(r"""\s*(?:(?P<quote>["'])|(?P<sign>[{}\[\],:])|(?P<word>[\w.+-]+)(?=[\s,)\]}]))""")
ESCAPE = re.compile(
    r"""\\(?:
        (?P<json>["\\/bfnrt]|u[0-9a-fA-F]{4})
        |(?P<code_point>x[0-9a-fA-F]{2}|U00(?:0[0-9a-fA-F]|10)[0-9a-fA-F]{4})
        |(?P<quote>')
        |(?!(?:x[0-9a-fA-F]?|u[0-9a-fA-F]{0,3}|U[0-9a-fA-F]{0,7})?\Z)
    )""",
    re.VERBOSE,
)
"""Matches a complete escape sequence, or else a backslash that certainly starts none, and so stands for itself."""


class PythonArguments:
    """Converts keyword arguments to JSON, one name, punctuation mark, scalar or piece of a string at a time."""

    def __init__(self) -> None:
        self.is_complete = False
        self._count = 0
        self._in_value = False
        self._depth = 0
        """The number of open lists and dictionaries."""
        self._quote = ""
        """The mark that opened the current string. It is empty outside strings."""

    def take(self, held: str) -> tuple[str, str]:
        emitted, position = "", 0
        while not self.is_complete:
            read = self._string if self._quote else self._piece if self._in_value else self._keyword
            if (found := read(held, position)) is None:
                break
            fragment, position = found
            emitted += fragment
        return emitted, held[position:]

    def _keyword(self, held: str, start: int) -> tuple[str, int] | None:
        if (keyword := KEYWORD.match(held, start)) is None:
            return None
        if keyword["name"] is None:
            self.is_complete = True
            return "}" if self._count else "{}", keyword.end()
        sign = ", " if self._count else "{"
        self._count, self._in_value = self._count + 1, True
        return f"{sign}{json.dumps(keyword['name'])}: ", keyword.end()

    def _piece(self, held: str, start: int) -> tuple[str, int] | None:
        if (piece := PIECE.match(held, start)) is None:
            return None
        if piece["quote"]:
            self._quote = piece["quote"]
            return '"', piece.end()
        text = piece["word"] or piece["sign"]
        self._depth += (text in ("{", "[")) - (text in ("}", "]"))
        self._in_value = self._depth > 0
        return f"{text} " if text in (",", ":") else PYTHON_LITERALS.get(text, text), piece.end()

    def _string(self, held: str, start: int) -> tuple[str, int] | None:
        if held.startswith(self._quote, start):
            self._quote, self._in_value = "", self._depth > 0
            return '"', start + 1
        if plain := re.compile(rf"[^\\{self._quote}]+").match(held, start):
            return escaped(plain[0]), plain.end()
        if (escape := ESCAPE.match(held, start)) is None:
            return None
        if code_point := escape["code_point"]:
            return json.dumps(chr(int(code_point[1:], 16)))[1:-1], escape.end()
        return escape[0] if escape["json"] else escape["quote"] or escaped("\\"), escape.end()
