"""A Lark grammar for llguidance, built rule by rule."""

import json
from collections.abc import Mapping
from typing import Any

from dsd_core.errors import UsageError
from dsd_core.speculation.sampling.target import MAX_GRAMMAR_CHARS
from dsd_engine.grammar.cases import Schema
from dsd_engine.grammar.normalize import normalize

FIXED_WHITESPACE = {"whitespace_flexible": False, "key_separator": ": ", "item_separator": ", "}


class Rules:
    """Named rules and terminals, and the JSON schemas that they refer to. The rule "start" is the whole output."""

    def __init__(self) -> None:
        self._rules = dict[str, str]()
        self._names = dict[tuple[str, str], str]()
        self._schemas = dict[str, str]()
        self._count = 0
        self._length = 0

    def new_name(self, prefix: str = "r") -> str:
        self._count += 1
        return f"{prefix}{self._count}"

    def add(self, name: str, rule: str) -> str:
        """Define `name` and return it. Raises UsageError once the grammar is too long to send."""
        self._length += len(rule) - len(self._rules.get(name, ""))
        if self._length > MAX_GRAMMAR_CHARS:
            raise UsageError(
                f"the schema's grammar is too long, over the limit of {MAX_GRAMMAR_CHARS} characters", "shorten it"
            )
        self._rules[name] = rule
        return name

    def rule(self, body: str) -> str:
        """Return a name for a rule, the same for equal bodies."""
        return body if body.isalnum() else self._shared("r", body)

    def terminal(self, body: str) -> str:
        """Return a name for a terminal, the same for equal bodies."""
        return self._shared("T", body)

    def schema(self, schema: Schema) -> str:
        """Return a reference to JSON that llguidance compiles from `schema` itself."""
        written = json.dumps(with_fixed_whitespace(schema))
        return f"@{self._schemas.setdefault(written, f'json_{len(self._schemas)}')}"

    def joined(self) -> str:
        lines = [f"{name}: {rule}\n" for name, rule in self._rules.items()]
        parts = [{"name": name, "json_schema": json.loads(schema)} for schema, name in self._schemas.items()]
        return joined_grammar({"lark_grammar": "".join(sorted(lines, key=lambda line: not line.startswith("start:")))}, *parts)

    def _shared(self, prefix: str, body: str) -> str:
        if (prefix, body) not in self._names:
            self._names[prefix, body] = self.add(self.new_name(prefix), body)
        return self._names[prefix, body]


def with_fixed_whitespace(schema: Schema) -> Schema:
    """Return the normalised schema with the options that make llguidance write it as `json.dumps` does."""
    return {**normalize(schema), "x-guidance": FIXED_WHITESPACE}


def joined_grammar(*parts: Mapping[str, Any]) -> str:
    """Serialise llguidance's subgrammars. The first is the whole output, and may refer to the others."""
    try:
        return json.dumps({"grammars": parts}, separators=(",", ":"), allow_nan=False)
    except (ValueError, TypeError, RecursionError) as error:
        raise UsageError(f"the schema is not valid JSON ({error})", "check it") from None
