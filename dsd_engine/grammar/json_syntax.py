"""Compiles a JSON schema to Lark rules.

llguidance's own compiler fixes the order of properties and lets numbers go on for ever. So structure and numbers are compiled
here, and it compiles only strings with a `pattern` or `format`, and numbers with a `multipleOf`. Such a string has no
needless escapes.

With a fixed order, a model that cannot write the argument that it wants next goes on with the last one: 50 becomes 5000000.
"""

import json
from collections.abc import Sequence
from typing import Any

from dsd_core.errors import UsageError
from dsd_engine.grammar.cases import Case, Resolver, Schema
from dsd_engine.grammar.members import MAX_EARLY_UNDECLARED, Members, ObjectMember
from dsd_engine.grammar.normalize import normalize
from dsd_engine.grammar.numbers import fractions_of, integer_terminal, number_terminal
from dsd_engine.grammar.rules import Rules
from dsd_engine.grammar.strings import quoted, text_terminal

UNESCAPED = r'[^"\\\x00-\x1F\x7F]'
HEX = "[0-9a-fA-F]"
UNICODE_ESCAPE = rf"\\u([0-9a-cA-CefEF]{HEX}{{3}}|[dD][0-7]{HEX}{{2}}|[dD][89abAB]{HEX}{{2}}\\u[dD][c-fC-F]{HEX}{{2}})"
CHARACTER = rf'({UNESCAPED}|\\["\\\/bfnrt]|{UNICODE_ESCAPE})'
"""One character of a JSON string. Surrogates come in pairs."""
SPACE = r"( |\n[ \t]{0,40})?"
"""Optional whitespace, bounded so that a model cannot loop in it."""
MAX_REPEATS = 1 << 30
"""A greater maxLength or maxItems is no limit: no context holds such an output."""
MAX_MULTIPLE = 2**53
"""The greatest magnitude of an otherwise unbounded number with a `multipleOf`."""
MAX_ANY_ORDER_BRANCHES = 100
"""The objects of a larger union keep the schema's order. Otherwise each key of each branch could come first, and llguidance
would reach its limits in the middle of an answer."""
MAX_DEPTH = 64
"""The most nested cases that are compiled by recursion. A deeper one gets only its name at first, as a recursive one does."""


class JsonSyntax:
    """Adds the rules of JSON values to a grammar. Subclasses change how strings, keys and punctuation are written.

    If `flexible`, members come in any order and with any usual whitespace. Otherwise they come in the schema's order and as
    `json.dumps` writes them, which forces more tokens.

    If `forced`, the model did not choose to write this value, and small ones then begin by copying the schema. So undeclared
    members that a schema allows only by its silence must follow the required ones.
    """

    def __init__(self, rules: Rules, *, flexible: bool, forced: bool = False) -> None:
        self._rules = rules
        self._flexible = flexible
        self._forced = forced
        self._compiled = dict[Case, str | None]()
        self._recursive = set[Case]()
        """The cases whose rule's name has been used, perhaps before its body was known."""
        self._postponed = list[tuple[Case, str]]()
        self._depth = 0

    def document(self, schema: Schema, kind: str | None = None) -> str:
        """Return a rule for the values of `schema`, or for those of one type. Raises UsageError if it cannot be enforced."""
        normal = normalize(schema)
        try:
            rule = self._root(Resolver(normal).cases(normal, {"type": [kind]} if kind else True))
        except RecursionError:
            raise UsageError("the schema is nested too deeply", "make it flatter") from None
        if rule is None:
            raise UsageError(
                f"the schema allows {f'no {kind}' if kind else 'nothing'}",
                "check its types, each minimum and maximum, and that it allows the properties that it requires",
            )
        return rule

    def value(self, cases: Sequence[Case]) -> str | None:
        """Return a rule for the values of any of `cases`; None if there are none."""
        options = dict.fromkeys(filter(None, map(self._case, cases)))
        return self._rules.rule(" | ".join(options)) if options else None

    def of_kind(self, case: Case, kind: str) -> str | None:
        """Return an expression for the values of one JSON type; None if there are none."""
        if kind == "string":
            return self._string(case)
        if kind in ("array", "object"):
            opens, closes = "[]" if kind == "array" else "{}"
            inner = self._items(case) if kind == "array" else self._members(case)
            return None if inner is None else f"{self._sign(opens)} {inner} {self._sign(closes)}"
        terminal = self.scalar(case, kind)
        if terminal is not None:
            return self._rules.terminal(terminal) if terminal else None
        keywords = ("minimum", "maximum", "exclusiveMinimum", "exclusiveMaximum", "multipleOf")
        limit = max([MAX_MULTIPLE, *(2 * abs(bound) for bound in case.bounds("integer") if abs(bound) < 2**62)])
        return self._rules.schema({"type": kind, "minimum": -limit, "maximum": limit, "allOf": _only(case, keywords)})

    def scalar(self, case: Case, kind: str) -> str | None:
        """Return the terminal of numbers, booleans or null: "" if there are none, None if a `multipleOf` has no terminal."""
        if case.choices is not None:
            choices = case.choices_of(kind)
            choices = [*choices, *map(int, choices)] if kind == "integer" else choices
            return " | ".join(dict.fromkeys(quoted(json.dumps(choice)) for choice in choices))
        if kind in ("boolean", "null"):
            return '"null"' if kind == "null" else '"true" | "false"'
        fractions = list(map(fractions_of, case.all_of("multipleOf")))
        if None in fractions:
            return None
        if kind == "integer":
            return integer_terminal(*case.bounds(kind))
        return number_terminal(*case.bounds(kind), exponents=self._flexible, fractions=" & ".join(filter(None, fractions)))

    def _root(self, cases: Sequence[Case]) -> str | None:
        return self.value(cases)

    def _case(self, case: Case) -> str | None:
        if case in self._compiled:
            self._recursive.add(case)
            return self._compiled[case]
        name = self._compiled[case] = self._rules.new_name()
        if self._depth == MAX_DEPTH:
            self._recursive.add(case)
            self._postponed.append((case, name))
            return name
        self._define(case, name)
        while self._postponed and not self._depth:
            self._define(*self._postponed.pop())
        return self._compiled[case]

    def _define(self, case: Case, name: str) -> None:
        self._depth += 1
        try:
            body = " | ".join(filter(None, [self.of_kind(case, kind) for kind in intended_kinds(case)]))
        finally:
            self._depth -= 1
        if case not in self._recursive:
            self._compiled[case] = self._rules.rule(body) if body else None
        elif body:
            self._rules.add(name, body)
        else:
            raise UsageError("a recursive or deeply nested part of the schema allows nothing", "remove it")

    def _items(self, case: Case) -> str | None:
        least, most = case.size("Items")
        fixed = max(map(len, case.all_of("prefixItems")), default=0)
        items = list[str]()
        while len(items) < min(most, fixed + 1):
            if item := self._item(case.item(len(items))):
                items.append(item)
            else:
                most = len(items)
        if least > most:
            return None
        comma, rest = self._sign(","), ""
        if most > len(items):
            rest = f"({comma} {items[-1]}){repeats(max(0, least - len(items)), most - len(items))}"
        for index, item in reversed(list(enumerate(items))):
            sequence = f"{comma if index else ''} {item} {rest}"
            rest = sequence if index < least else f"{self._rules.rule(sequence)}?"
        return rest

    def _members(self, case: Case) -> str | None:
        declared = []
        for name in case.names:
            if member := self._member(self._key(name), case.member(name)):
                declared.append(ObjectMember(member, name in case.required))
            elif name in case.required:
                return None
        invites_others = case.all_of("additionalProperties") or case.patterns
        max_early = 0 if self._forced and not invites_others else MAX_EARLY_UNDECLARED
        members = Members(declared, self._undeclared(case), self._sign(","), *case.size("Properties"), max_early)
        return members.rule(self._rules, any_order=self._flexible and case.union_size <= MAX_ANY_ORDER_BRANCHES)

    def _undeclared(self, case: Case) -> str:
        """Return the rule of a member whose name the schema does not spell out; "" if there may be none."""
        texts = [key.text for key in case.keys if key.choices is None]
        if not texts:
            return ""
        names = [f"({' | '.join(texts)})"] if all(texts) else []
        terminals = {pattern: self._rules.terminal(text_terminal({"pattern": pattern})) for pattern in case.patterns}
        options = []
        for matched in ([], *([pattern] for pattern in terminals)):
            if values := case.member(None, matched):
                limits = [terminal if pattern in matched else f"~{terminal}" for pattern, terminal in terminals.items()]
                options.append(self._member(self._other_key(list(case.names), names + limits), values))
        return self._rules.rule(" | ".join(filter(None, options))) if any(options) else ""

    # -- hooks for other syntaxes ------------------------------------------------------------------------------------------

    def _sign(self, sign: str) -> str:
        if not self._flexible:
            return quoted(f"{sign} " if sign in ",:" else sign)
        return self._rules.terminal(f"/{SPACE}/ {quoted(sign)}" if sign in "]}" else f"{quoted(sign)} /{SPACE}/")

    def _item(self, values: Sequence[Case]) -> str | None:
        return self.value(values)

    def _member(self, key: str, values: Sequence[Case]) -> str | None:
        value = self.value(values)
        return value and f"{key} {self._sign(':')} {value}"

    def _key(self, name: str) -> str:
        return quoted(json.dumps(name)) if name.isascii() else self._in_quotes(self._spellings([name]))

    def _other_key(self, declared: Sequence[str], limits: Sequence[str]) -> str:
        """Return the terminal of the keys that match all terminals `limits` and are not `declared`, however escaped."""
        # The long expressions get names, or each object of a large schema would repeat them.
        parts = [self._rules.terminal(f"/{UNESCAPED if limits else CHARACTER}*/"), *limits]
        if declared:
            escapes = "u00[0-7]" if all(name.isascii() for name in declared) else "u"
            needless_escape = self._rules.terminal(rf"/.*\\({escapes}|\/).*/")
            parts += [f"~({self._spellings(declared)})", f"~{needless_escape}"]
        return self._in_quotes(" & ".join(parts))

    def _string(self, case: Case) -> str:
        if case.choices is not None:
            return self._in_quotes(self._spellings(case.choices_of("string")))
        if case.all_of("pattern") or case.all_of("format"):
            return self._rules.schema({"type": "string", "allOf": _only(case, ("pattern", "format", "minLength", "maxLength"))})
        least, most = case.size("Length")
        return self._in_quotes(f"/{CHARACTER}{repeats(least, most)}/")

    def _spellings(self, texts: Sequence[str]) -> str:
        written = [json.dumps(text, ensure_ascii=escaped)[1:-1] for text in texts for escaped in (False, self._flexible)]
        return "|".join(map(quoted, dict.fromkeys(written)))

    def _in_quotes(self, terminal: str) -> str:
        return self._rules.terminal(rf'"\"" ({terminal}) "\""')


def intended_kinds(case: Case) -> Sequence[str]:
    """Return the types to generate. A schema with `properties` and no `type` allows any, but means an object."""
    return ["object"] if "object" in case.kinds and case.all_of("properties") and not case.all_of("type") else case.kinds


def _only(case: Case, keywords: Sequence[str]) -> list[dict[str, Any]]:
    return [{keyword: part[keyword] for keyword in keywords if keyword in part} for part in case.parts]


def repeats(least: int, most: float) -> str:
    return f"{{{least},{'' if most > MAX_REPEATS else most}}}"
