"""Strings that a call format writes without JSON's quotes and escapes, up to a closing tag."""

import re
from collections.abc import Mapping
from typing import Any

from dsd_core.errors import UsageError
from dsd_core.grammar.cases import Case
from dsd_core.grammar.strings import ANYTHING, limit_of
from dsd_core.grammar.text_formats import TEXT_FORMATS


def text_before(case: Case, end: str, *, is_token: bool) -> str:
    """Return the terminal of a case's strings where `end` follows, or "" for any string.

    Raises UsageError if an enum value contains `end`.
    """
    choices = case.choices_of("string")
    if any(f"{choice}{end}".index(end) < len(choice) for choice in choices):
        raise UsageError("an enum value in the schema contains a closing tag of this model's tool call format; change it")
    guards = [] if choices or is_token else [without_early_end(part, end) for part in case.parts]
    return " & ".join(filter(None, [case.text, *guards]))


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
