"""A normalised JSON schema in disjunctive normal form: a value matches one of its cases, and a case all of its parts.

References and combinators are resolved one level at a time, so recursive schemas stay finite.
"""

import math
from collections.abc import Collection, Iterable, Mapping, Sequence
from fractions import Fraction
from functools import cached_property
from typing import Any

from dsd_core.errors import UsageError
from dsd_engine.grammar.strings import matches, text_terminal

Schema = Mapping[str, Any]

KINDS = ("string", "integer", "number", "boolean", "null", "array", "object")
COMBINATORS = frozenset({"$ref", "allOf", "anyOf", "$defs"})
MAX_STEPS = 200_000
"""The maximum number of subschemas visited for one schema. Unions within `allOf` multiply, and schemas are untrusted."""


class Resolver:
    """Expands the subschemas of one normalised schema into cases, within `max_steps`."""

    def __init__(self, root: Schema, max_steps: int = MAX_STEPS) -> None:
        self._definitions = root.get("$defs", {})
        self._cases = dict[tuple[int, ...], Case]()
        self._steps_left = max_steps

    def cases(self, *schemas: Any) -> list["Case"]:
        """Return the cases of the values that match all `schemas`. Equal cases are the same object."""
        found = list[Case]()
        for parts in self._expand({"allOf": schemas}, ()):
            distinct = {id(part): part for part in parts}
            found.append(self._cases.setdefault(tuple(distinct), Case(tuple(distinct.values()), self)))
        possible = [case for case in dict.fromkeys(found) if case.kinds]
        for case in possible:
            case.union_size = max(case.union_size, len(possible))
        return possible

    def spend(self, steps: int) -> None:
        self._steps_left -= steps
        if self._steps_left < 0:
            raise UsageError("the schema combines too many alternatives", "simplify it")

    def _expand(self, schema: Any, references: tuple[str, ...]) -> list[tuple[Schema, ...]]:
        self.spend(1)
        if isinstance(schema, bool):
            return [()] if schema else []
        factors = [self._expand(each, references) for each in schema.get("allOf", ())]
        if reference := schema.get("$ref"):
            if reference in references:
                raise UsageError("the schema allows nothing: a $ref is defined by itself", "change it")
            factors.append(self._expand(self._definitions[reference.rpartition("/")[2]], (*references, reference)))
        if "anyOf" in schema:
            factors.append([parts for each in schema["anyOf"] for parts in self._expand(each, references)])
        product: list[tuple[Schema, ...]] = [() if COMBINATORS.issuperset(schema) else (schema,)]
        for factor in factors:
            self.spend(len(product) * len(factor))
            product = [left + right for left in product for right in factor]
        return product


class Case:
    """The values that satisfy the plain keywords of all `parts`."""

    def __init__(self, parts: Sequence[Schema], resolver: Resolver) -> None:
        self.parts = parts
        self.union_size = 1
        """The number of cases of the largest union in which this one has been found."""
        self._resolver = resolver

    def all_of(self, keyword: str) -> list[Any]:
        """Return the argument of `keyword` in each part that has it."""
        return [part[keyword] for part in self.parts if keyword in part]

    @cached_property
    def kinds(self) -> Sequence[str]:
        """The JSON types that have a value, without looking into members. "number" includes "integer"."""
        if self.choices is not None:
            return list(dict.fromkeys(map(kind_of, self.choices)))
        ranges = {"string": self.size("Length"), "array": self.size("Items"), "object": self.size("Properties")}
        empty = [kind for kind, (low, high) in ranges.items() if low > high]
        empty += [kind for kind in ("integer", "number") if self.bounds(kind)[0] > self.bounds(kind)[1]]
        kinds = [kind for kind in KINDS if self._has_type(kind) and kind not in empty]
        return [kind for kind in kinds if kind != "integer" or "number" not in kinds]

    @cached_property
    def choices(self) -> Sequence[Any] | None:
        """The scalars that every `enum` lists and the other keywords allow; None without an `enum`."""
        enums = self.all_of("enum")
        self._resolver.spend(sum(map(len, enums)))
        return [value for value in enums[0] if self.takes(value)] if enums else None

    def choices_of(self, kind: str) -> Sequence[Any]:
        return [choice for choice in self.choices or () if kind_of(choice) == kind]

    def size(self, unit: str) -> tuple[int, float]:
        """Return the least and greatest number of "Length", "Items" or "Properties". The latter may be infinite."""
        return max(self.all_of(f"min{unit}"), default=0), min(self.all_of(f"max{unit}"), default=math.inf)

    def bounds(self, kind: str) -> tuple[float, float]:
        """Return the inclusive range of an "integer" or "number". An exclusive bound still holds after rounding to a double."""
        lows, highs = self.all_of("minimum"), self.all_of("maximum")
        above, below = self.all_of("exclusiveMinimum"), self.all_of("exclusiveMaximum")
        if kind == "integer":
            lows = [*map(math.ceil, lows), *(math.floor(bound) + 1 for bound in above)]
            highs = [*map(math.floor, highs), *(math.ceil(bound) - 1 for bound in below)]
        else:
            lows += [math.nextafter(bound, math.inf) for bound in above]
            highs += [math.nextafter(bound, -math.inf) for bound in below]
        return max(lows, default=-math.inf), min(highs, default=math.inf)

    @cached_property
    def text(self) -> str:
        """The terminal of the case's strings, without quotes or escapes; empty if any string is allowed."""
        if self.choices is not None:
            return text_terminal({}, self.choices_of("string"))
        return " & ".join(filter(None, map(text_terminal, self.parts)))

    def item(self, index: int) -> list["Case"]:
        """Return the cases of an array's item."""
        lists = [(part.get("prefixItems", ()), part.get("items", True)) for part in self.parts]
        return self._resolver.cases(*(prefix[index] if index < len(prefix) else rest for prefix, rest in lists))

    @cached_property
    def required(self) -> Collection[str]:
        return dict.fromkeys(name for names in self.all_of("required") for name in names)

    @cached_property
    def keys(self) -> list["Case"]:
        """The cases of property names."""
        return [case for case in self._resolver.cases(*self.all_of("propertyNames")) if "string" in case.kinds]

    @cached_property
    def names(self) -> Collection[str]:
        """The property names that the schema spells out, in its order."""
        declared = [name for properties in self.all_of("properties") for name in properties]
        return dict.fromkeys([*declared, *self.required, *(name for key in self.keys for name in key.choices_of("string"))])

    @cached_property
    def patterns(self) -> Collection[str]:
        return dict.fromkeys(pattern for patterns in self.all_of("patternProperties") for pattern in patterns)

    def member(self, name: str | None, patterns: Collection[str] = ()) -> list["Case"]:
        """Return the cases of the property `name`, or with None those of an undeclared one that matches exactly `patterns`."""
        if name is not None:
            if not accepts(self.keys, name):
                return []
            self._resolver.spend(len(self.patterns))
            patterns = [pattern for pattern in self.patterns if matches("pattern", pattern, name)]
        schemas = []
        for part in self.parts:
            own = [schema for pattern, schema in part.get("patternProperties", {}).items() if pattern in patterns]
            if name in part.get("properties", ()):
                own.append(part["properties"][name])
            schemas += own or [part.get("additionalProperties", True)]
        return self._resolver.cases(*schemas)

    def takes(self, value: Any) -> bool:
        """Test whether a JSON value is valid."""
        kind = kind_of(value)
        if not self._has_type(kind) or not all(kind not in ("array", "object") and (kind, value) in e for e in self._enums):
            return False
        if kind in ("integer", "number"):
            low, high = self.bounds(kind)
            is_within = low <= value <= high and abs(value) < math.inf
            return is_within and not any(Fraction(repr(value)) % Fraction(repr(step)) for step in self.all_of("multipleOf"))
        if kind in ("boolean", "null"):
            return True
        least, most = self.size({"string": "Length", "array": "Items", "object": "Properties"}[kind])
        if not least <= len(value) <= most:
            return False
        if kind == "string":
            return all(matches(keyword, each, value) for keyword in ("pattern", "format") for each in self.all_of(keyword))
        if kind == "array":
            return all(accepts(self.item(index), item) for index, item in enumerate(value))
        return all(name in value for name in self.required) and all(accepts(self.member(k), v) for k, v in value.items())

    @cached_property
    def _enums(self) -> list[set[tuple[str, Any]]]:
        """The values of each `enum`, paired with their JSON types because True == 1 in Python."""
        return [{(kind_of(value), value) for value in values} for values in self.all_of("enum")]

    def _has_type(self, kind: str) -> bool:
        return all(kind in types or (kind == "integer" and "number" in types) for types in self.all_of("type"))


def accepts(cases: Iterable[Case], value: Any) -> bool:
    return any(case.takes(value) for case in cases)


def kind_of(value: Any) -> str:
    match value:
        case None:
            return "null"
        case bool():
            return "boolean"
        case int():
            return "integer"
        case float():
            return "integer" if value.is_integer() else "number"
        case str():
            return "string"
        case _:
            return "object" if isinstance(value, Mapping) else "array"
