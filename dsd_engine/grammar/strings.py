"""String constraints of a JSON schema: as terminals of a Lark grammar, and as a test of a given string."""

import json
import re
from collections.abc import Mapping, Sequence
from functools import cache, lru_cache
from typing import Any

import numpy as np
from llguidance import LLTokenizer

from dsd_core.errors import UsageError
from dsd_core.speculation.ids import TokenId
from dsd_core.speculation.sampling.target import Grammar
from dsd_engine.grammar.matcher import Matcher
from dsd_engine.grammar.text_formats import TEXT_FORMATS

ANYTHING = r"(.|\n)*"
PIECE = re.compile(r"\\.|\[\^?\]?(?:\\.|[^\]\\])*\]|.", re.DOTALL)
"""One element of a pattern: an escape, a class of characters or a character."""
ASCII_CLASSES = {"d": "[0-9]", "D": "[^0-9]", "w": "[0-9A-Za-z_]", "W": "[^0-9A-Za-z_]"}
"""The ASCII character classes of JSON Schema patterns. In a Lark grammar, the same escapes would match all scripts."""


def quoted(text: str) -> str:
    """Return `text` as a Lark literal. Percent signs are escaped, so that none is taken for a directive."""
    return json.dumps(text).replace("%", r"\u0025")


def matches(keyword: str, argument: str, text: str) -> bool:
    """Test `text` against a `pattern` or `format`. Raises UsageError for a pattern that cannot be enforced.

    llguidance does the matching: Python's `re` has another dialect, and may backtrack for ever on a caller's pattern.
    """
    written = json.dumps(text, ensure_ascii=False).replace("\x7f", r"\u007f")
    path = np.array([*written.encode(errors="replace"), _bytes().eos_token], np.int64)
    return _string_matcher(keyword, argument).copy().valid_length(path) == len(path)


@lru_cache(maxsize=64)
def _string_matcher(keyword: str, argument: str) -> Matcher:
    grammar = json.dumps({"grammars": [{"json_schema": {"type": "string", keyword: argument}}]})
    return Matcher(_bytes(), Grammar(grammar, (TokenId(_bytes().eos_token),)))


@cache
def _bytes() -> LLTokenizer:
    return LLTokenizer("byte")


def text_terminal(schema: Mapping[str, Any], choices: Sequence[str] = ()) -> str:
    """Return the terminal for the strings that a schema without references allows, or "" if it allows any.

    `choices` are its enum values, if it has any. Raises UsageError for a malformed pattern or length limit.
    """
    parts = [f"({' | '.join(map(quoted, choices))})"] if choices else []
    if "pattern" in schema:
        parts.append(_regex(_whole(schema["pattern"])))
    if known := TEXT_FORMATS.get(str(schema.get("format"))):
        parts.append(_regex(known))
    least, most = limit_of(schema, "minLength") or 0, limit_of(schema, "maxLength")
    if least or most is not None:
        parts.append(rf"/(.|\n){{{least},{'' if most is None else most}}}/")
    return " & ".join(parts)


def limit_of(schema: Mapping[str, Any], name: str) -> int | None:
    """Return a size keyword such as `minLength`, or None if absent. Raises UsageError unless it is a non-negative integer."""
    limit = schema.get(name)
    if limit is not None and not (type(limit) is int and limit >= 0):
        raise UsageError(f"{name} must be a non-negative integer", "check it")
    return limit


def between_slashes(pattern: str) -> str:
    return re.sub(r"(?<!\\)((?:\\\\)*)/", r"\1\/", pattern).replace("\n", r"\n")


def _regex(pattern: str) -> str:
    return f"/{between_slashes(pattern)}/"


def _whole(pattern: Any) -> str:
    """Convert a JSON Schema pattern, which may match anywhere in a string, to a regex for the whole string."""
    if not isinstance(pattern, str):
        raise UsageError("a pattern must be a string", "check it")
    cases, depth = [list[str]()], 0
    for piece in PIECE.findall(pattern):
        depth += (piece == "(") - (piece == ")")
        if piece == "|" and not depth:
            cases.append([])
        else:
            cases[-1].append(re.sub(r"\\(.)", _in_ascii, piece, flags=re.DOTALL))
    return "|".join(map(_anchored, cases))


def _in_ascii(escaped: re.Match[str]) -> str:
    return ASCII_CLASSES.get(escaped[1], escaped[0])


def _anchored(pieces: Sequence[str]) -> str:
    begins, ends = pieces[:1] == ["^"], pieces[-1:] == ["$"]
    within = "".join(pieces[begins : len(pieces) - ends])
    return f"{'' if begins else ANYTHING}({within}){'' if ends else ANYTHING}"


def without_early_end(schema: Mapping[str, Any], end: str) -> str:
    """Return a terminal that keeps the closing tag `end` out of a string until its `pattern` or `minLength` is satisfied.

    It is "" if no guard is needed, as with a `format`, which cannot contain a tag. The guard bans the tag's first character,
    because excluding the whole tag is too expensive for llguidance.
    """
    other = r"[^\n]" if end.startswith("\n") else f"[^{re.escape(end[0])}]"
    if str(schema.get("format")) in TEXT_FORMATS:
        return ""
    least = limit_of(schema, "minLength")
    return f"/{other}*/" if "pattern" in schema else f"/{other}{{{least}}}{ANYTHING}/" if least else ""
