"""Made-up JSON schemas of the kinds that people ask for (those of JSONSchemaBench): arguments of functions, records with much
that is optional, events with narrow fields, nested configurations, and now and then a keyword that no grammar can hold."""

import random
from collections.abc import Callable, Iterator
from typing import Any

Schema = dict[str, Any]

WORDS = (
    *("name", "id", "status", "tags", "count", "owner", "items", "created_at", "spec"),
    *("kind", "value", "city", "enabled", "labels", "price", "notes", "parent"),
)
NARROW: list[Schema] = [
    {"type": "string", "enum": ["active", "paused", "gone"]},
    {"type": "integer", "minimum": 0, "maximum": 65535},
    {"type": "string", "maxLength": 12},
    {"type": "string", "pattern": "^[a-z]{2}-[0-9]{1,3}$"},
    {"type": "string", "format": "date"},
    {"type": ["string", "null"], "maxLength": 8},
    {"type": "number", "exclusiveMinimum": 0, "maximum": 1},
    {"const": "v1"},
    {"type": "boolean"},
]
WIDE: list[Schema] = [{"type": "string"}, {"type": "integer"}, {"type": "number"}, {"type": "boolean"}, {"type": "null"}]
NOT_HELD: list[Schema] = [
    {"not": {"type": "string"}},
    {"type": "array", "items": {"type": "integer"}, "uniqueItems": True},
    {"type": "array", "contains": {"const": 1}},
    {"type": "object", "dependentRequired": {"a": ["b"]}},
    {"if": {"type": "integer"}, "then": {"minimum": 1}},
    {"type": "string", "pattern": "^(?!x).*$"},
    {"$ref": "https://example.org/other.json"},
]
"""Whose keywords the library names when it refuses them."""
SHARE_NOT_HELD = 0.1


def schemas(seed: int, count: int) -> Iterator[tuple[Schema, bool]]:
    """Each with whether it can be held to."""
    for number in range(count):
        chance = random.Random(f"{seed} {number}")
        schema = chance.choice(KINDS)(chance)
        is_held = chance.random() >= SHARE_NOT_HELD
        if not is_held:
            schema["properties"]["odd"] = chance.choice(NOT_HELD)
            schema["required"] = [*schema.get("required", []), "odd"]
        yield schema, is_held


def _object(chance: random.Random, parts: Callable[[], Schema], most: int, share_required: float) -> Schema:
    names = chance.sample(WORDS, chance.randint(1, most))
    required = [name for name in names if chance.random() < share_required]
    made: Schema = {"type": "object", "properties": {name: parts() for name in names}, "additionalProperties": False}
    return {**made, "required": required} if required or chance.random() < 0.5 else made


def _function(chance: random.Random) -> Schema:
    """Arguments, described, most of them wanted."""
    return _object(chance, lambda: {**chance.choice(WIDE[:4] + NARROW), "description": "What it is."}, 4, 0.8)


def _event(chance: random.Random) -> Schema:
    """Narrow fields, and remarks that mean nothing to an answer."""
    remarks = {"$schema": "http://json-schema.org/draft-07/schema#", "title": "An event", "examples": [{}]}
    return {**remarks, **_object(chance, lambda: dict(chance.choice(NARROW)), 6, 0.5)}


def _resource(chance: random.Random) -> Schema:
    """Much that is optional, maps, and parts that are defined once."""
    parts: list[Schema] = [
        {"$ref": "#/$defs/Part"},
        {"type": "object", "additionalProperties": {"type": "boolean"}, "maxProperties": 2},
        {"anyOf": [{"type": "integer"}, {"type": "boolean"}]},
        *NARROW,
    ]
    made = _object(chance, lambda: dict(chance.choice(parts)), 8, 0.2)
    return {**made, "$defs": {"Part": _object(chance, lambda: dict(chance.choice(NARROW)), 3, 0.5)}}


def _configuration(chance: random.Random, depth: int = 2) -> Schema:
    """Objects and lists in each other."""

    def part() -> Schema:
        roll = chance.random()
        if depth and roll < 0.3:
            return _configuration(chance, depth - 1)
        if depth and roll < 0.6:
            return {"type": "array", "items": dict(chance.choice(NARROW)), "maxItems": 3}
        return dict(chance.choice(WIDE + NARROW))

    return _object(chance, part, 3, 0.6)


def _cases(chance: random.Random) -> Schema:
    """A list of things of several kinds, each of which says which it is."""
    cases = [
        {
            "type": "object",
            "properties": {"type": {"const": kind}, "value": dict(chance.choice(NARROW))},
            "required": ["type", "value"],
            "additionalProperties": False,
        }
        for kind in ("text", "image", "link")
    ]
    return _object(chance, lambda: {"type": "array", "items": {"anyOf": cases}, "minItems": 1, "maxItems": 2}, 1, 1)


KINDS = (_function, _event, _resource, _configuration, _cases)
