"""Rewrites a JSON schema of any draft, or of OpenAPI, into the keywords that a grammar can enforce.

In the result `type` is a list, `enum` holds scalars, `anyOf` is the only union, and every `$ref` points into `$defs`.
Annotations and unknown keywords are gone.
"""

import json
import sys
import time
from collections.abc import Mapping
from typing import Any
from urllib.parse import unquote

from dsd_core.errors import UsageError
from dsd_engine.grammar.cases import KINDS, Resolver, Schema
from dsd_engine.grammar.grammars import COMPILE_SECONDS
from dsd_engine.grammar.harmless import objects_in, require_small_multiples
from dsd_engine.grammar.one_of import are_disjoint
from dsd_engine.grammar.strings import limit_of, matches
from dsd_engine.grammar.text_formats import TEXT_FORMATS

UNENFORCEABLE = frozenset(
    {"not", "if", "uniqueItems", "contains", "dependencies", "dependentRequired", "dependentSchemas"}
    | {"unevaluatedItems", "unevaluatedProperties", "$dynamicRef", "$recursiveRef"}
)
APPLICATORS = frozenset({"$ref", "allOf", "anyOf", "oneOf", "if", "contains", "dependentSchemas"})
"""Keywords that may evaluate members. Without them `unevaluatedProperties` means `additionalProperties`."""
MAX_ID_STEPS = 32
"""The most steps of a relative `$ref`. Listing all ends of an endless `$id` would take quadratic time."""


class Unenforceable(UsageError):
    """A keyword that no grammar can enforce, with its place in the schema."""


def normalize(schema: Schema, *, strict: bool = True) -> Schema:
    """Return the normal form of `schema`.

    A keyword that is malformed or cannot be enforced raises UsageError with its JSON pointer. Unless `strict`, that keyword
    alone is dropped instead.
    """
    if not isinstance(schema, Mapping):
        raise UsageError("a schema is a JSON object", "send one")
    try:
        try:
            plain = json.loads(json.dumps(schema, allow_nan=False, check_circular=False, default=dict))
        except (ValueError, TypeError) as error:
            raise UsageError(f"the schema is not valid JSON ({error})", "check it") from None
        return _Normalizer(plain, strict).run()
    except RecursionError:
        raise UsageError("the schema is nested too deeply", "make it flatter") from None


class _References:
    """Finds the subschemas that `$ref`s name by pointer, `$id` or `$anchor`. Nothing is fetched."""

    def __init__(self) -> None:
        self._names = dict[int, dict[str, Any]]()
        """The result of `_named_parts` by the `id` of each schema that has been searched."""

    def find(self, root: Schema, reference: str) -> Any:
        """Return the subschema of `root` that `reference` names, or None."""
        base, _, fragment = reference.partition("#")
        found = self._named(root, base) if base else root
        if fragment and not fragment.startswith("/"):
            return self._named(found, f"#{fragment}")
        for step in unquote(fragment).split("/")[1:]:
            if isinstance(found, list):
                found = {str(index): item for index, item in enumerate(found)}
            found = found.get(step.replace("~1", "/").replace("~0", "~")) if isinstance(found, Mapping) else None
        return found

    def _named(self, root: Any, name: str) -> Any:
        if id(root) not in self._names:
            self._names[id(root)] = _named_parts(root)
        return self._names[id(root)].get(name)


def _named_parts(root: Any) -> dict[str, Any]:
    """Return the subschemas by "#" and their `$anchor`, and by their `$id` and each end of its path."""
    named: dict[str, Any] = {}
    for part in objects_in(root):
        if isinstance(anchor := part.get("$anchor"), str):
            named.setdefault(f"#{anchor}", part)
        if isinstance(own := part.get("$id"), str):
            steps = own.rstrip("#").rsplit("/", MAX_ID_STEPS)
            for start in range(len(steps)):
                named.setdefault("/".join(steps[start:]), part)
    return named


class _Normalizer:
    def __init__(self, root: Schema, strict: bool) -> None:
        self._root = root
        self._strict = strict
        self._deadline = time.thread_time() + COMPILE_SECONDS
        self._targets = list[tuple[Any, str]]()
        """Each referenced subschema with its place. Its index is its name in `$defs`."""
        self._references = _References()
        self._indices = dict[int, int]()
        self._one_ofs = list[tuple[dict[str, Any], dict[str, Any], str]]()
        """The schema that has each `oneOf`, the union that replaces it, and its place."""
        # A subschema with an `$id` is the base of the references within it. Inner ones come later, and win.
        bundled = [part for part in objects_in(root) if isinstance(part.get("$id"), str) and not part["$id"].startswith("#")]
        self._bases = {id(inner): part for part in bundled for inner in objects_in(part) if "$ref" in inner}

    def run(self) -> Schema:
        normal = self._schema(self._root, "#")
        definitions = {str(index): self._schema(*target) for index, target in enumerate(self._targets)}  # The list grows.
        root = {**normal, "$defs": definitions} if definitions else normal
        resolver = Resolver(root)
        tags = [self._tag(resolver, *one_of) for one_of in self._one_ofs]
        for (_, union, _), tag in zip(self._one_ofs, tags, strict=True):
            union.update(tag)
        return root

    def _schema(self, schema: Any, place: str) -> dict[str, Any]:
        if time.thread_time() > self._deadline:
            raise Unenforceable(f"the schema takes more than {COMPILE_SECONDS:.0f} s to compile", "simplify it")
        if not isinstance(schema, dict):
            if not isinstance(schema, bool):
                self._give_up(place, "a schema is an object or a boolean")
            return {"anyOf": []} if schema is False else {}
        normal: dict[str, Any] = {}
        for keyword, value in _modernized(schema).items():
            try:
                rewritten = self._keyword(keyword, value, f"{place}/{keyword}", schema)
            except Unenforceable:
                raise
            except UsageError as error:
                origin = error.__cause__ if isinstance(error.__cause__, UsageError) else error  # llguidance's own reason
                self._give_up(f"{place}/{keyword}", origin.cause)
                continue
            if keyword == "oneOf":
                self._one_ofs.append((normal, rewritten["allOf"][0], f"{place}/oneOf"))
            if "allOf" in rewritten:
                normal.setdefault("allOf", []).extend(rewritten["allOf"])
            else:
                normal |= rewritten
        if "patternProperties" in schema and "patternProperties" not in normal:
            normal.pop("additionalProperties", None)  # It would now apply to the properties that the patterns allowed.
        return {"anyOf": [normal, {"type": ["null"]}]} if schema.get("nullable") is True else normal

    def _keyword(self, keyword: str, value: Any, place: str, schema: Schema) -> dict[str, Any]:
        """Return the keywords that replace one of `schema`. Raises UsageError with the reason if there are none."""
        match keyword:
            case "type":
                value = value if isinstance(value, list) else [value]
                _expect(all(kind in KINDS for kind in value), "there is no such type")
            case "const" | "enum":
                _expect(keyword == "const" or isinstance(value, list), "it must be a list")
                return {"allOf": [_exactly([value] if keyword == "const" else value)]}
            case "minimum" | "maximum" | "exclusiveMinimum" | "exclusiveMaximum":
                _expect(type(value) in (int, float) and abs(value) <= sys.float_info.max, "it must be a number")
            case "multipleOf":
                _expect(type(value) in (int, float) and value > 0, "it must be a positive number")
                require_small_multiples({keyword: value})
            case "minLength" | "maxLength" | "minItems" | "maxItems" | "minProperties" | "maxProperties":
                value = limit_of({keyword: int(value) if type(value) is float and value.is_integer() else value}, keyword)
                if value is None:
                    return {}
            case "pattern":
                _expect(isinstance(value, str), "it must be a string")
                matches(keyword, value, "")
            case "format" if isinstance(value, str) and value in TEXT_FORMATS:  # Other formats are annotations.
                pass
            case "required":
                _expect(isinstance(value, list) and all(isinstance(name, str) for name in value), "it must be a list of names")
            case "items" | "additionalProperties" | "propertyNames":
                value = self._schema(value, place)
            case "properties" | "patternProperties":
                _expect(isinstance(value, dict), "it must be an object")
                value = {name: self._property(keyword, name, each, place) for name, each in value.items()}
            case "allOf" | "anyOf" | "oneOf" | "prefixItems":
                _expect(isinstance(value, list), "it must be a list")
                value = [self._schema(each, f"{place}/{index}") for index, each in enumerate(value)]
                if keyword == "oneOf":
                    return {"allOf": [{"anyOf": value}]}
            case "$ref":
                value = self._reference(value, self._bases.get(id(schema), self._root))
            case "not" if value is True or value == {}:  # zod's "never", and its optional()
                return {"allOf": [{"anyOf": []}]}
            case _:
                _expect(keyword not in UNENFORCEABLE or _is_vacuous(keyword, schema), "no grammar can enforce this keyword")
                return {}
        return {keyword: value}

    def _property(self, keyword: str, name: str, schema: Any, place: str) -> Schema:
        if keyword == "patternProperties":
            matches("pattern", name, "")
        return self._schema(schema, f"{place}/{name.replace('~', '~0').replace('/', '~1')}")

    def _reference(self, reference: Any, base: Schema) -> str:
        _expect(isinstance(reference, str), "it must be a string")
        find = self._references.find
        target = next((found for root in (base, self._root) if (found := find(root, reference)) is not None), None)
        _expect(target is not None, "it names nothing within the schema")
        if id(target) not in self._indices:
            self._indices[id(target)] = len(self._targets)
            self._targets.append((target, reference))
        return f"#/$defs/{self._indices[id(target)]}"

    def _tag(self, resolver: Resolver, parent: Schema, union: Schema, place: str) -> Schema:
        """Return what makes the branches of a `oneOf` disjoint: nothing, or requiring a tag that has a default."""
        siblings = {**parent, "allOf": [each for each in parent["allOf"] if each is not union]}
        cases = resolver.cases(siblings, union)
        objects = [case for case in cases if "object" in case.kinds]
        names = objects[0].names if objects else ()
        tags = [name for name in names if all(value.choices for case in objects for value in case.member(name))]
        tags = [name for name in tags if all(case.member(name) for case in objects)]
        for extra in ({}, *({"required": [tag]} for tag in tags)):
            if are_disjoint(resolver, (siblings, extra), union["anyOf"]):
                return extra
        self._give_up(place, "a value may match several branches, which only anyOf allows")
        return {}

    def _give_up(self, place: str, reason: str) -> None:
        if self._strict:
            pointer = " ".join(place[-200:].split())
            raise Unenforceable(f"the schema cannot be enforced at {pointer}: {reason}", "change or remove it")


def _modernized(schema: Schema) -> Schema:
    """Spell the keywords of older drafts as draft 2020-12 does."""
    modern = dict(schema)
    if isinstance(modern.get("items"), list):
        modern["prefixItems"], modern["items"] = modern["items"], modern.get("additionalItems", True)
    for bound, exclusive in (("minimum", "exclusiveMinimum"), ("maximum", "exclusiveMaximum")):
        if isinstance(modern.get(exclusive), bool) and modern.pop(exclusive) and bound in modern:
            modern[exclusive] = modern.pop(bound)
    for keyword, plain in (("unevaluatedProperties", "additionalProperties"), ("unevaluatedItems", "items")):
        if keyword in modern and APPLICATORS.isdisjoint(modern):
            modern.setdefault(plain, modern.pop(keyword))
    return modern


def _is_vacuous(keyword: str, schema: Schema) -> bool:
    """Test whether a keyword of UNENFORCEABLE rules nothing out here."""
    match keyword:
        case "uniqueItems":
            return not schema[keyword] or schema.get("maxItems") in (0, 1)
        case "if":
            return "then" not in schema and "else" not in schema
        case "not":
            return schema[keyword] is False
        case _:
            return keyword != "contains" and schema[keyword] in (True, {})


def _exactly(values: list[Any]) -> Schema:
    """Return a schema of just these values. Arrays and objects become structure, so each syntax writes them in its own way."""
    options: list[Schema] = [{"enum": [value for value in values if not isinstance(value, list | dict)]}]
    for value in values:
        if isinstance(value, list):
            items = [_exactly([item]) for item in value]
            options.append({"type": ["array"], "prefixItems": items, "minItems": len(items), "maxItems": len(items)})
        elif isinstance(value, dict):
            members = {name: _exactly([member]) for name, member in value.items()}
            options.append({"type": ["object"], "properties": members, "required": [*value], "additionalProperties": False})
    return {"anyOf": options} if len(options) > 1 else options[0]


def _expect(holds: bool, reason: str) -> None:
    if not holds:
        raise UsageError(reason)
