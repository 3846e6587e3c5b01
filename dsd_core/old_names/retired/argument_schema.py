"""The released resolver of tool schemas, which `dsd_core.grammar.cases` replaces."""

import json
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import Any, NoReturn

from dsd_core.errors import UsageError
from dsd_core.grammar.normalize import referred
from dsd_core.grammar.strings import limit_of, text_terminal, without_early_end

Schema = Mapping[str, Any]

SHARED = ("$defs", "definitions")
LIMITS: Mapping[str, frozenset[str]] = {
    "string": frozenset({"pattern", "format", "minLength", "maxLength"}),
    "integer": frozenset({"minimum", "maximum", "exclusiveMinimum", "exclusiveMaximum", "multipleOf"}),
    "number": frozenset({"minimum", "maximum", "exclusiveMinimum", "exclusiveMaximum", "multipleOf"}),
    "boolean": frozenset(),
    "null": frozenset(),
    "array": frozenset({"items", "prefixItems", "minItems", "maxItems"}),
    "object": frozenset(
        {"properties", "additionalProperties", "required", "patternProperties", "minProperties", "maxProperties"}
    ),
}
ANY_KIND = [kind for kind in LIMITS if kind != "integer"]
MEMBERS = LIMITS["object"] - {"required"}
RULES = frozenset({"type", "enum", "const"}).union(*LIMITS.values())
MOST_CASES, MOST_STEPS = 64, 16


@dataclass(frozen=True)
class Case:
    """One alternative of a schema, with references and combinators resolved."""

    schema: Schema
    root: Schema

    @cached_property
    def choices(self) -> Sequence[Any] | None:
        if "const" in self.schema:
            return [self.schema["const"]]
        return _list(self.schema["enum"]) if "enum" in self.schema else None

    @cached_property
    def kinds(self) -> Sequence[str]:
        kinds = _list(self.schema.get("type", "object" if "properties" in self.schema else ANY_KIND))
        if unknown := next((kind for kind in kinds if kind not in [*LIMITS]), None):
            raise UsageError(f"there is no type {unknown}", "check it")
        return kinds if self.choices is None else [kind for kind in kinds if self.choices_of(kind)]

    def choices_of(self, kind: str) -> Sequence[Any]:
        return [choice for choice in self.choices or () if _is_among(_kind_of(choice), [kind])]

    @cached_property
    def text(self) -> str:
        return text_terminal(self.schema, self.choices_of("string"))

    def text_before(self, end: str, *, is_token: bool) -> str:
        """Return the terminal of this case's strings where `end` follows."""
        choices = self.choices_of("string")
        if any(f"{choice}{end}".index(end) < len(choice) for choice in choices):
            raise UsageError("one of the schema's texts has in it what ends a text in a call of this model", "change it")
        more = "" if choices or is_token else without_early_end(self.schema, end)
        return f"{self.text} & {more}" if more else self.text

    def is_limited(self, kind: str) -> bool:
        return self.choices is not None or not LIMITS[kind].isdisjoint(self.schema)

    def takes(self, value: Any) -> bool:
        if self.choices is not None and json.dumps(value) not in map(json.dumps, self.choices):
            return False
        return _is_among(_kind_of(value), self.kinds)

    def definition(self, *kinds: str) -> Schema:
        return {**{name: self.root[name] for name in SHARED if name in self.root}, **self.schema, "type": list(kinds)}

    @cached_property
    def properties(self) -> Mapping[str, "ArgumentSchema"]:
        given = {name: ArgumentSchema(value, self.root) for name, value in _mapping(self.schema.get("properties")).items()}
        others, unnamed = self.others, [name for name in self.required if name not in given]
        if unnamed and others is None:
            raise UsageError("the schema requires a property that it does not allow", "change it")
        return given | {name: others for name in unnamed if others}

    @property
    def others(self) -> "ArgumentSchema | None":
        given = self.schema.get("additionalProperties", True)
        return None if given is False else ArgumentSchema(given, self.root)

    @property
    def required(self) -> Sequence[str]:
        return [name for name in _list(self.schema.get("required")) if isinstance(name, str)]

    @property
    def items(self) -> "ArgumentSchema":
        return ArgumentSchema(self.schema.get("items", True), self.root)

    @property
    def item_limits(self) -> tuple[int, int | None]:
        return limit_of(self.schema, "minItems") or 0, limit_of(self.schema, "maxItems")

    def require_only(self, kind: str, *known: str) -> None:
        """Raise UsageError for the first keyword of this type that is not in `known`."""
        if unknown := next((name for name in self.schema if name in LIMITS[kind] and name not in known), None):
            raise UsageError(f"{unknown} cannot be held to in the way in which this model writes calls", "leave it out")


class ArgumentSchema:
    """The schema of a tool's arguments, or of one value in them. References resolve against `root`."""

    def __init__(self, schema: Any, root: Schema | None = None) -> None:
        self.root: Schema = (schema if isinstance(schema, Mapping) else {}) if root is None else root
        for _ in range(MOST_STEPS):  # A reference may lead to another one, and even back.
            if not (isinstance(schema, Mapping) and RULES.isdisjoint(schema) and isinstance(schema.get("$ref"), str)):
                break
            if not {"allOf", "anyOf", "oneOf"}.isdisjoint(schema):
                break
            schema = self._found(schema["$ref"])
        self.schema: Any = schema

    def _found(self, reference: str) -> Any:
        found = referred(self.root, reference)
        return {} if found is None else found

    @property
    def definition(self) -> Any:
        if self.schema is self.root or not isinstance(self.schema, Mapping):
            return self.schema
        return {**{name: self.root[name] for name in SHARED if name in self.root}, **self.schema}

    @cached_property
    def cases(self) -> Sequence[Case]:
        cases = [Case(schema, self.root) for schema in self._cases(self.schema)]
        return [case for case in cases if case.kinds] or _nothing()

    def _cases(self, schema: Any, steps: int = 0) -> list[dict[str, Any]]:
        if schema is True:
            return [{}]
        if not isinstance(schema, Mapping):
            return []
        if steps > MOST_STEPS:
            _nothing()
        joined = [{name: value for name, value in schema.items() if name not in ("$ref", "allOf", "anyOf", "oneOf", *SHARED)}]
        alternatives = list[Sequence[Any]]([[self._found(schema["$ref"])]] if isinstance(schema.get("$ref"), str) else [])
        alternatives += [[each] for each in _list(schema.get("allOf"))]
        alternatives += [_list(schema[name]) for name in ("anyOf", "oneOf") if name in schema]
        for each in alternatives:
            others = [case for one in each for case in self._cases(one, steps + 1)]
            both = [_together(case, other) for case in joined for other in others]
            joined = [case for case in both if case is not None]
            if len(joined) > MOST_CASES:
                raise UsageError(f"a value may be of more than {MOST_CASES} schemas", "leave some out")
        return joined

    def value(self, name: str) -> "ArgumentSchema":
        try:
            [case, *_] = self.cases
            return case.properties.get(name) or case.others or ArgumentSchema({})
        except UsageError:
            return ArgumentSchema({})

    def as_json(self, name: str, text: str) -> str:
        """Return the JSON of the argument `name`. The current tool call parser calls this."""
        return self.value(name).written(text)

    def written(self, text: str) -> str:
        """Return the JSON of a value from a format that writes strings without quotes."""
        try:
            cases = self.cases
        except UsageError:
            cases = [Case({}, {})]
        try:
            value = json.loads(text, parse_constant=_refuse)
        except (ValueError, RecursionError):
            return json.dumps(text, ensure_ascii=False)
        if any("string" in case.kinds for case in cases) and (
            isinstance(value, str) or text != text.strip() or not any(case.takes(value) for case in cases)
        ):
            return json.dumps(text, ensure_ascii=False)
        return text


def _together(one: Schema, other: Schema) -> dict[str, Any] | None:
    """Return the intersection of two schemas, or None if their types are disjoint."""
    joined = {**other, **one}
    differ = [name for name in one if name in RULES and name in other and one[name] != other[name]]
    if "type" in differ:
        joined["type"] = [kind for kind in _list(one["type"]) if _is_among(kind, _list(other["type"]))]
        joined["type"] += [kind for kind in _list(other["type"]) if kind == "integer" and "number" in _list(one["type"])]
        if not joined["type"]:
            return None
    if "required" in differ:
        joined["required"] = list(dict.fromkeys([*_list(one["required"]), *_list(other["required"])]))
    members = [{name: each[name] for name in MEMBERS if name in each} for each in (one, other)]
    if not {"type", "required"}.issuperset(differ) or (all(members) and members[0] != members[1]):
        raise UsageError("the schema joins others that say different things of the same", "write them as one")
    return joined


def _kind_of(value: Any) -> str:
    match value:
        case None:
            return "null"
        case bool():
            return "boolean"
        case int():
            return "integer"
        case float():
            return "number"
        case str():
            return "string"
        case _:
            return "object" if isinstance(value, Mapping) else "array"


def _is_among(kind: str, kinds: Sequence[str]) -> bool:
    return kind in kinds or (kind == "integer" and "number" in kinds)


def _list(value: Any) -> Sequence[Any]:
    if isinstance(value, str):
        return [value]
    return value if isinstance(value, list | tuple) else []


def _mapping(value: Any) -> Schema:
    return value if isinstance(value, Mapping) else {}


def _refuse(constant: str) -> NoReturn:
    raise ValueError(f"{constant} is no JSON")


def _nothing() -> NoReturn:
    raise UsageError("the schema allows nothing", "change it")
