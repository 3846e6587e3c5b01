"""Answers that may think and call tools, as a grammar: text is free, and a call that has begun obeys its tool's schema."""

import json
import re
from collections.abc import Mapping

from dsd_client.chat.answer_format import AnswerFormat, tokens_in
from dsd_client.chat.argument_schema import ArgumentSchema, Case
from dsd_client.chat.argument_text import ANYTHING, between_slashes
from dsd_client.chat.call_format import QUOTE, Braced, CallFormat, Keyed
from dsd_core.errors import UsageError
from dsd_core.grammar.schema import Schema, joined_grammar, written_one_way

NAME = "/[a-zA-Z0-9_.-]+/"


def answer_grammar(
    form: AnswerFormat,
    vocabulary: Mapping[str, int],
    *,
    tools: Mapping[str, Schema] | None = None,
    required: bool = False,
    parallel: bool = True,
    answer: Schema | None = None,
) -> str:
    """For a grammar of llguidance (dsd_core/grammar). `tools` has the schemas of the arguments, where any may be called;
    `vocabulary` tells which tags are tokens. Where no call is `required`, an answer without one is JSON of `answer`, if that
    is there."""
    rules = _Rules(form, vocabulary)
    if tools and form.calls:
        is_free = not required and answer is None
        body = rules.free(form.calls, tools, parallel) if is_free else rules.calls(form.calls, tools, parallel)
    else:
        is_free, body = answer is None, "TEXT?"
    if answer is not None and not required:
        says = f"{rules.literal(form.text)} {rules.schema(answer)}"
        body = f"{body} | {says}" if tools else says
    rules.add("start", f"{rules.thoughts(is_free=is_free)} ({body})")
    return rules.joined()


def no_call_grammar(form: AnswerFormat, vocabulary: Mapping[str, int], calls: CallFormat) -> str:
    """Return a grammar for reasoning and free text in which no tool call of the format `calls` can start."""
    rules = _Rules(form, vocabulary)
    rules.add("start", f"{rules.thoughts(is_free=True)} {rules.without_calls(calls)}")
    return rules.joined()


class _Rules:
    """Grow as they need further ones."""

    def __init__(self, form: AnswerFormat, vocabulary: Mapping[str, int]) -> None:
        self._form = form
        self._vocabulary = vocabulary
        self._rules = {"TEXT": f"/{ANYTHING[:-1]}+/"}
        self._schemas = dict[str, str]()
        """Names of parts, by the schema's JSON."""
        self._values = dict[tuple[int, str], str]()
        """Names of the rules of values, by their schemas."""
        self._terminals = dict[str, str]()
        """Names of terminals, by what they are."""

    def add(self, name: str, rule: str) -> str:
        self._rules[name] = rule
        return name

    def joined(self) -> str:
        lines = [f"{name}: {rule}\n" for name, rule in self._rules.items()]
        parts = [{"name": name, "json_schema": json.loads(schema)} for schema, name in self._schemas.items()]
        return joined_grammar({"lark_grammar": "".join(sorted(lines, key=lambda line: not line.startswith("start:")))}, *parts)

    def schema(self, schema: Schema) -> str:
        """JSON of a schema."""
        written = json.dumps(written_one_way(schema))
        return f"@{self._schemas.setdefault(written, f'json_{len(self._schemas)}')}"

    def literal(self, text: str) -> str:
        """A text; tags that are tokens stand by their number."""
        parts = tokens_in(text, self._vocabulary)
        return " ".join(f"<[{part}]>" if isinstance(part, int) else json.dumps(part) for part in parts)

    def _until(self, end: str, text: str = "") -> str:
        """Any text, or one of a terminal, and then this one."""
        first, *rest = tokens_in(end, self._vocabulary)
        if isinstance(first, int):
            return f"{self._terminal(text) if text else 'TEXT?'} {self.literal(end)}"
        whole = f"({text}) {_text(first)}" if text else f"/{ANYTHING}{_pattern(first)}/"
        # Only a token is sure not to be text itself.
        lazy = "" if rest else "[lazy]"
        terminal = self._terminal(whole)
        self.add(f"until_{terminal.lower()}{lazy}", terminal)
        return f"until_{terminal.lower()} {self.literal(end.removeprefix(first))}"

    def _text_of(self, case: Case, end: str) -> str:
        return case.text_before(end, is_token=tokens_in(end, self._vocabulary) != [end])

    def _terminal(self, text: str) -> str:
        """The name of one."""
        if text not in self._terminals:
            self._terminals[text] = self.add(f"TEXT_{len(self._terminals)}", text)
        return self._terminals[text]

    def _is_token(self, text: str) -> bool:
        """Whether it begins with one."""
        return isinstance(next(iter(tokens_in(text, self._vocabulary)), ""), int)

    # -- parts of an answer ------------------------------------------------------------------------------------------------

    def thoughts(self, *, is_free: bool) -> str:
        """What may come first. A free text begins with whatever it likes, tags that are no tokens among it."""
        thoughts = self._form.thoughts
        if thoughts is None or (is_free and not self._form.is_thinking and not self._is_token(thoughts.opens)):
            return ""
        gap = "" if is_free and self._form.calls and self._form.calls.tag else r" /\n+/?"
        inner = self._until(thoughts.closes) + gap
        return inner if self._form.is_thinking else f"({self.literal(thoughts.opens)} {inner})*"

    def calls(self, form: CallFormat, tools: Mapping[str, Schema], parallel: bool) -> str:
        """One or, where the family writes several, as many as it likes."""
        self._add_call(form, tools, form.opens)
        more = f" ({self.literal(form.between)} call)*" if parallel and form.tag else ""
        return f"{self.literal(form.first)} call{more} {self.literal(form.last)}"

    def free(self, form: CallFormat, tools: Mapping[str, Schema], parallel: bool) -> str:
        """Text, and calls where a tag says so."""
        if not form.tag:
            other = f"{self.literal(self._form.text)} TEXT?" if self._form.text else r"/([^{\n](.|\n)*)?/"
            return f"{self.calls(form, tools, parallel)} | {other}"
        if self._is_token(form.tag):
            if form.first:
                return f"TEXT? ({self.calls(form, tools, parallel)} TEXT?)?"
            self._add_call(form, tools, form.opens)
            return f"TEXT? {'(call TEXT?)*' if parallel else 'call?'}"
        if tokens_in(form.tag, self._vocabulary) != [form.tag]:  # DSML has a token inside its tag.
            group = self.calls(form, tools, parallel).removeprefix(self.literal(form.first))
            return f"{self._until(form.first)} {group} | TEXT?"
        self.add("text_and_tag[lazy]", f"/{ANYTHING}{_pattern(form.tag)}/")
        if form.first:
            group = self.calls(form, tools, parallel).removeprefix(self.literal(form.first))
            return f"text_and_tag {self.literal(form.first.removeprefix(form.tag))} {group} | TEXT?"
        self._add_call(form, tools, form.opens.removeprefix(form.tag))
        return "(text_and_tag call)* TEXT?" if parallel else "text_and_tag call | TEXT?"

    def without_calls(self, form: CallFormat) -> str:
        """Free text that does not spell out a call's start. Text never matches a tag that is a token."""
        start = ANYTHING + _pattern(form.tag) if form.tag else r"\s*" + _pattern(form.opens)
        return f"{self.literal(self._form.text)} {self._terminal(f'TEXT & ~/{start}{ANYTHING}/')}?"

    def _add_call(self, form: CallFormat, tools: Mapping[str, Schema], opens: str) -> None:
        """`opens` is what is still to be written before a name."""
        for index, (name, schema) in enumerate(tools.items()):
            arguments = self._arguments(form, ArgumentSchema(schema), index)
            said = f"({arguments})" if arguments else ""
            header = self.literal(opens + name + form.named)
            if form.call_id:
                call_id = f"({self.literal(form.call_id.opens)} /{form.call_id.pattern}/)?"
                header = f"{self.literal(opens + name)} {call_id} {self.literal(form.named)}"
            self.add(f"call_{index}", f"{header} {said} {self.literal(form.closes)}")
        self.add("call", " | ".join(f"call_{index}" for index in range(len(tools))))

    # -- arguments -----------------------------------------------------------------------------------------------------------

    def _arguments(self, form: CallFormat, schema: ArgumentSchema, index: int) -> str:
        if form.arguments is None:
            return self.schema(schema.definition)
        # Nothing leads there: it is only to have llguidance refuse what it does wherever else the schema is used.
        self.add(f"json_of_{index}", self.schema(schema.definition))
        try:
            if isinstance(form.arguments, Keyed):
                return self._keyed(form.arguments, schema)
            return self._braced(schema, f"value_{index}")
        except RecursionError:
            raise UsageError("the schema is nested too deeply; make it flatter") from None

    # -- arguments one by one, texts without quotes ----------------------------------------------------------------------------

    def _keyed(self, keyed: Keyed, schema: ArgumentSchema) -> str:
        cases = [case for case in schema.cases if "object" in case.kinds]
        if not cases or any(case.schema.get("properties") != cases[0].schema.get("properties") for case in cases):
            raise UsageError("arguments are the properties of one object; write the schema as such")
        return " | ".join(self._keyed_members(keyed, case) for case in cases)

    def _keyed_members(self, keyed: Keyed, case: Case) -> str:
        """In the schema's order."""
        case.require_only("object", "properties", "additionalProperties", "required")
        opens = self.literal(keyed.opens)
        if not case.properties:
            return f"({opens} {NAME} {self._named_value(keyed, case.others)})*" if case.others else ""
        parts = []
        for name, value in case.properties.items():
            part = f"({opens} {_text(name)} {self._named_value(keyed, value)})"
            parts.append(part if name in case.required else f"{part}?")
        return " ".join(parts)

    def _named_value(self, keyed: Keyed, value: ArgumentSchema) -> str:
        """All that follows an argument's name. DSML says there whether a raw string or JSON follows."""
        if not keyed.named_json:
            return f"{self.literal(keyed.named)} {self._keyed_value(keyed, value)}"
        as_json = f"{self.literal(keyed.named_json)} {self.schema(value.definition)} {self.literal(keyed.closes)}"
        texts = [self._text_of(case, keyed.closes) for case in value.cases if "string" in case.kinds]
        if not texts:
            return as_json
        text = " | ".join(f"({each})" for each in dict.fromkeys(texts)) if all(texts) else ""
        return f"({self.literal(keyed.named)} {self._until(keyed.closes, text)} | {as_json})"

    def _keyed_value(self, keyed: Keyed, value: ArgumentSchema) -> str:
        """A text, or JSON of anything else. Where it may be both, what reads like JSON of another kind is that."""
        texts = [self._text_of(case, keyed.closes) for case in value.cases if "string" in case.kinds]
        if not texts:
            return f"{self.schema(value.definition)} {self.literal(keyed.closes)}"
        others = [(case, kind) for case in value.cases for kind in case.kinds if kind != "string"]
        if not all(texts):
            texts = []
            others = [(case, kind) for case, kind in others if case.is_limited(kind)]
        written, begins = list[str](), ""
        for case, kind in others:
            if kind in ("array", "object"):
                written.append(f"{self.schema(case.definition(kind))} {self.literal(keyed.closes)}")
                begins += r"\[" if kind == "array" else "{"
            elif texts:
                texts.append(_plain(case, kind))
            elif case.choices is None:
                raise UsageError(f"a text that may also be a limited {kind} cannot be told from it; leave out the limits")
        text = " | ".join(f"({each})" for each in dict.fromkeys(texts))
        if begins:
            text = f"{f'({text}) & ' if text else ''}/([^{begins}]{ANYTHING})?/"
        return f"({' | '.join([self._until(keyed.closes, text), *written])})"

    # -- arguments in braces, texts between tokens -----------------------------------------------------------------------------

    def _braced(self, schema: ArgumentSchema, name: str) -> str:
        """A rule for a value, of this name unless there is one already: a schema may hold itself."""
        name = self._values.setdefault((id(schema.root), json.dumps(schema.schema)), name)
        if name not in self._rules:
            self.add(name, "")
            kinds = [(case, kind) for case in schema.cases for kind in case.kinds]
            self.add(name, " | ".join(self._braced_kind(*each, f"{name}_{place}") for place, each in enumerate(kinds)))
        return name

    def _braced_kind(self, case: Case, kind: str, name: str) -> str:
        if kind == "string":
            return f"{self.literal(QUOTE)} {self._until(QUOTE, self._text_of(case, QUOTE))}"
        if kind not in ("array", "object"):  # as in JSON
            return self.schema(case.definition(kind))
        if case.choices is not None:
            quote = f" {self.literal(QUOTE)} "
            written = [Braced().written(choice).split(QUOTE) for choice in case.choices_of(kind)]
            return " | ".join(quote.join(map(_text, parts)) for parts in written)
        if kind == "array":
            return f'"[" {self._items(case, name)} "]"'
        return f'"{{" {self._members(case, name)} "}}"'

    def _items(self, case: Case, name: str) -> str:
        case.require_only("array", "items", "minItems", "maxItems")
        least, most = case.item_limits
        if most == 0:
            return ""
        item = self._braced(case.items, f"{name}_item")
        items = f'{item} ("," {item}){{{max(0, least - 1)},{"" if most is None else most - 1}}}'
        return items if least else f"({items})?"

    def _members(self, case: Case, name: str) -> str:
        """In alphabetical order. A comma stands before each but the first that is there, so each place has two rules."""
        case.require_only("object", "properties", "additionalProperties", "required")
        if not case.properties:
            if case.others is None:
                return ""
            member = f'{NAME} ":" {self._braced(case.others, f"{name}_other")}'
            return f'({member} ("," {member})*)?'
        first = later = ""
        for place, key in reversed(list(enumerate(sorted(case.properties)))):
            member = f"{_text(f'{key}:')} {self._braced(case.properties[key], f'{name}_of_{place}')} {later}"
            if key in case.required:
                rules = member, f'"," {member}'
            else:
                rules = _or_else(member, first), _or_else(f'"," {member}', later)
            first = self.add(f"{name}_from_{place}", rules[0])
            later = self.add(f"{name}_after_{place}", rules[1])
        return first


PLAIN = {"null": '"null"', "boolean": '"true" | "false"', "integer": "/0|-?[1-9][0-9]*/"}
PLAIN["number"] = r"/-?(0|[1-9][0-9]*)(\.[0-9]+)?([eE][+-]?[0-9]+)?/"


def _plain(case: Case, kind: str) -> str:
    """A terminal for JSON of these kinds. Raises UsageError where that cannot have the limits."""
    if case.choices is not None:
        return " | ".join(_text(json.dumps(choice)) for choice in case.choices_of(kind))
    if case.is_limited(kind):
        raise UsageError(f"a text that may also be a limited {kind} cannot be told from it; leave out the limits")
    return PLAIN[kind]


def _text(text: str) -> str:
    """What others wrote: there are no tokens in it, whatever it reads like."""
    return json.dumps(text)


def _or_else(rule: str, other: str) -> str:
    return f"{rule} | {other}" if other else f"({rule})?"


def _pattern(text: str) -> str:
    """Of this text."""
    return "".join(r"\n" if character == "\n" else between_slashes(re.escape(character)) for character in text)
