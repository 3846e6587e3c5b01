"""A tool's schema, for reading call formats that do not say whether a value is a string."""

import json
import re
from collections.abc import Mapping, Sequence
from contextlib import suppress
from functools import cached_property
from typing import Any

from dsd_core.errors import UsageError
from dsd_engine.chat.tool_formats import PYTHON_LITERALS
from dsd_engine.grammar.cases import Case, Resolver, accepts
from dsd_engine.grammar.normalize import normalize

NUMBER_START = re.compile(r"-?\d*(\.\d*)?([eE][-+]?\d*)?")
WORDS = (*PYTHON_LITERALS, *PYTHON_LITERALS.values())


class ArgumentSchema:
    """The JSON schema of a tool's arguments. A schema that is not a JSON object allows any arguments."""

    def __init__(self, schema: Any) -> None:
        self.schema = schema if isinstance(schema, Mapping) else {}

    @cached_property
    def cases(self) -> list[Case]:
        normal = normalize(self.schema, strict=False)
        return Resolver(normal).cases(normal)

    def member(self, name: str) -> list[Case]:
        """Return the cases of an argument's value, or none if the schema is too complex to tell."""
        try:
            declaring = [case for case in self.cases if name in case.names] or self.cases
            return [each for case in declaring for each in case.member(name)]
        except (RecursionError, UsageError):
            return []


def may_be_string(cases: Sequence[Case]) -> bool:
    return not cases or any("string" in case.kinds for case in cases)


def must_be_string(cases: Sequence[Case], start: str) -> bool:
    """Test whether an unquoted value that begins with `start` is a string however it goes on."""
    kinds = {kind for case in cases for kind in case.kinds}
    if not start or "string" not in kinds:
        return False
    is_scalar = NUMBER_START.fullmatch(start) or any(word.startswith(start) for word in WORDS)
    return kinds == {"string"} or not (is_scalar or {"[": "array", "{": "object"}.get(start[0]) in kinds)


def as_json(cases: Sequence[Case], text: str, *, writes_python: bool) -> str:
    """Return the JSON of an unquoted value: `text` itself if that is a valid value of another type, else a string."""
    is_ambiguous = may_be_string(cases)
    written = PYTHON_LITERALS.get(text, text) if writes_python or not is_ambiguous else text
    with suppress(ValueError, RecursionError, UsageError):
        value = json.loads(written, parse_constant=int)  # int refuses NaN and Infinity, which are not JSON.
        if not is_ambiguous or (not isinstance(value, str) and text == text.strip() and accepts(cases, value)):
            return written
    return json.dumps(text, ensure_ascii=False)


def escaped(text: str) -> str:
    """Return a piece of a JSON string, without quotes."""
    return json.dumps(text, ensure_ascii=False)[1:-1]
