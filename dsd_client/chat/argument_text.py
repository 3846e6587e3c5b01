"""Texts that stand without quotes, as terminals of a grammar: what JSON of the same schema would hold them to."""

import json
import re
from collections.abc import Mapping, Sequence
from typing import Any

from dsd_core.errors import UsageError
from dsd_core.grammar.text_formats import TEXT_FORMATS

ANYTHING = r"(.|\n)*"
PIECE = re.compile(r"\\.|\[\^?\]?(?:\\.|[^\]\\])*\]|.", re.DOTALL)
"""One element of a pattern: an escape, a class of characters or a character."""
ASCII_CLASSES = {"d": "[0-9]", "D": "[^0-9]", "w": "[0-9A-Za-z_]", "W": "[^0-9A-Za-z_]"}
"""Classes of characters as JSON schemas mean them. In grammars they take digits and letters of all scripts."""


def text_terminal(schema: Mapping[str, Any], choices: Sequence[str]) -> str:
    """Those that a schema allows which refers to no others; `choices` are all that it lists, if it does. Empty where any text
    will do. Raises UsageError for limits that are none."""
    parts = [f"({' | '.join(map(json.dumps, choices))})"] if choices else []
    if "pattern" in schema:
        parts.append(_regex(_whole(schema["pattern"])))
    if known := TEXT_FORMATS.get(str(schema.get("format"))):
        parts.append(_regex(known))
    least, most = limit_of(schema, "minLength") or 0, limit_of(schema, "maxLength")
    if least or most is not None:
        parts.append(rf"/(.|\n){{{least},{'' if most is None else most}}}/")
    return " & ".join(parts)


def without_early_end(schema: Mapping[str, Any], end: str) -> str:
    """The terminal of texts in which `end` does not begin where they must not end yet; empty where none could: a `format` has
    no room for tags. It goes without the first character alone, since "not this text" costs llguidance too much."""
    other = r"[^\n]" if end.startswith("\n") else f"[^{re.escape(end[0])}]"
    if str(schema.get("format")) in TEXT_FORMATS:
        return ""
    least = limit_of(schema, "minLength")
    return f"/{other}*/" if "pattern" in schema else f"/{other}{{{least}}}{ANYTHING}/" if least else ""


def limit_of(schema: Mapping[str, Any], name: str) -> int | None:
    """How many there may be of something. Raises UsageError for what is no number."""
    limit = schema.get(name)
    if limit is not None and not (type(limit) is int and limit >= 0):
        raise UsageError(f"{name} is a number from 0 on; check it")
    return limit


def between_slashes(pattern: str) -> str:
    return re.sub(r"(?<!\\)((?:\\\\)*)/", r"\1\/", pattern).replace("\n", r"\n")


def _regex(pattern: str) -> str:
    return f"/{between_slashes(pattern)}/"


def _whole(pattern: Any) -> str:
    """A terminal is the whole of a text, while a pattern may match anywhere in it."""
    if not isinstance(pattern, str):
        raise UsageError("a pattern is a text; check it")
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
