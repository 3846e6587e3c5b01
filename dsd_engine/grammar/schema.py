"""The grammar of a structured output: JSON in the schema's order, written as `json.dumps` does, which forces many tokens."""

from typing import Any

from dsd_engine.grammar.cases import MAX_STEPS, Resolver, Schema, accepts
from dsd_engine.grammar.json_syntax import JsonSyntax
from dsd_engine.grammar.normalize import normalize
from dsd_engine.grammar.rules import Rules, joined_grammar

__all__ = ["ANY_OBJECT", "Schema", "is_valid", "joined_grammar", "schema_grammar"]

ANY_OBJECT: Schema = {"type": "object"}


def schema_grammar(schema: Schema) -> str:
    """Return the grammar of the JSON of `schema`. Raises UsageError, which names what cannot be enforced.

    A large schema takes a second, so call it outside the event loop.
    """
    rules = Rules()
    rules.add("start", JsonSyntax(rules, flexible=False).document(schema))
    return rules.joined()


def is_valid(value: Any, schema: Schema) -> bool:
    """Test a JSON value against a schema that can be enforced."""
    normal = normalize(schema)
    return accepts(Resolver(normal, MAX_STEPS + 100 * len(str(value))).cases(normal), value)
