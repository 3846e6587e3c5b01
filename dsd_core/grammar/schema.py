"""JSON schemas as grammars. JSON is written in one way, as `json.dumps` does: so do models, and much of it is then forced."""

import json
from collections.abc import Mapping, Sequence
from typing import Any

from dsd_core.errors import UsageError
from dsd_core.grammar.harmless import objects_in
from dsd_core.grammar.text_formats import TEXT_FORMATS

Schema = Mapping[str, Any]

ANY_OBJECT: Schema = {"type": "object"}
ONE_WAY = {"whitespace_flexible": False, "key_separator": ": ", "item_separator": ", "}
ONE_SCHEMA = frozenset({"items", "additionalProperties", "not", "if", "then", "else", "contains", "propertyNames"})
LISTED = frozenset({"allOf", "anyOf", "oneOf", "prefixItems", "items"})
NAMED = frozenset({"properties", "patternProperties", "$defs", "definitions", "dependentSchemas"})
"""Keywords whose values hold schemas. All others hold none, whatever that looks like: `enum`, for one."""


def schema_grammar(schema: Schema) -> str:
    """The grammar of texts that are JSON of a schema. Raises UsageError for what is no schema; whether its keywords can be
    obeyed turns out when it is compiled."""
    return joined_grammar({"json_schema": written_one_way(schema)})


def joined_grammar(*parts: Mapping[str, Any]) -> str:
    """Of llguidance's parts, the first of which is the whole answer's. It may name the others."""
    try:
        return json.dumps({"grammars": parts}, separators=(",", ":"), allow_nan=False)
    except (ValueError, TypeError, RecursionError) as error:
        raise UsageError(f"the schema is no JSON ({error}); check it") from None


def written_one_way(schema: Schema) -> Schema:
    """The schema, with what llguidance wants to be told besides."""
    if not isinstance(schema, Mapping):
        raise UsageError("a schema is a JSON object; send one")
    try:
        understood = _understood(schema)
        _require_an_end(schema)
        return {**understood, "x-guidance": ONE_WAY}
    except RecursionError:
        raise UsageError("the schema is nested too deeply; make it flatter") from None


def _require_an_end(schema: Schema) -> None:
    """Raises UsageError where a reference leads back to itself before there is a value. llguidance sees that only when an
    answer has come so far, and cannot go on."""
    ended = set[str]()

    def follow(part: Any, before: tuple[str, ...] = ()) -> None:
        if not isinstance(part, Mapping):
            return
        reference = part.get("$ref")
        if isinstance(reference, str) and reference not in ended:
            if reference in before:
                raise UsageError(f"the schema allows nothing: {reference[:80]} is defined by itself; change it")
            follow(referred(schema, reference), (*before, reference))
            ended.add(reference)
        for other in part["allOf"] if _is_list(part.get("allOf")) else ():
            follow(other, before)

    for part in objects_in(schema):
        follow(part)


def referred(root: Schema, reference: str) -> Any:
    """What a schema calls so; None where that is nothing in it."""
    if not reference.startswith("#"):
        return None
    found: Any = root
    for step in reference[1:].split("/")[1:]:
        found = found.get(step.replace("~1", "/").replace("~0", "~")) if isinstance(found, Mapping) else None
    return found


def _understood(schema: Any) -> Any:
    """A schema, and all in it, in the words that llguidance has."""
    if not isinstance(schema, Mapping):
        return schema
    told = {name: _value(name, value) for name, value in schema.items() if name != "x-guidance"}
    if str(told.get("format")) not in TEXT_FORMATS:  # Others are remarks, as the specification has it.
        told.pop("format", None)
    is_nullable = told.pop("nullable", False) is True  # OpenAPI's word
    return {"anyOf": [told, {"type": "null"}]} if is_nullable else told


def _value(keyword: str, value: Any) -> Any:
    if keyword in NAMED and isinstance(value, Mapping):
        return {name: _understood(schema) for name, schema in value.items()}
    if keyword in LISTED and _is_list(value):
        return [_understood(schema) for schema in value]
    return _understood(value) if keyword in ONE_SCHEMA else value


def _is_list(value: Any) -> bool:
    return isinstance(value, Sequence) and not isinstance(value, str)

