"""A tool's schema, for reading call formats that do not say whether a value is a string."""

import json
from collections.abc import Mapping
from functools import cached_property
from typing import Any

from dsd_core.errors import UsageError
from dsd_core.grammar.cases import Case, Resolver, accepts
from dsd_core.grammar.normalize import normalize


class ArgumentSchema:
    """The JSON schema of a tool's arguments. A schema that is not a JSON object allows any arguments."""

    def __init__(self, schema: Any) -> None:
        self.schema = schema if isinstance(schema, Mapping) else {}

    @cached_property
    def cases(self) -> list[Case]:
        normal = normalize(self.schema, strict=False)
        return Resolver(normal).cases(normal)

    def as_json(self, name: str, text: str) -> str:
        """Return the JSON of the argument `name`: `text` itself if that is a valid value of another type, else a string."""
        try:
            value = json.loads(text)
            declaring = [case for case in self.cases if name in case.names] or self.cases
            cases = [each for case in declaring for each in case.member(name)]
            may_be_string = any("string" in case.kinds for case in cases)
            if not may_be_string or (not isinstance(value, str) and text == text.strip() and accepts(cases, value)):
                return text
        except (ValueError, RecursionError, UsageError):
            pass
        return json.dumps(text, ensure_ascii=False)
