"""Grammars of tool arguments that are not written as JSON: one tag for each argument, nested XML, or Gemma's braces.

Where strings have no quotes, one cannot contain its own closing tag unless that tag is a token.
"""

from collections.abc import Mapping, Sequence
from contextlib import suppress

from dsd_client.processing.output.output_format import CHARACTERS_PER_TOKEN, TAG, ReasoningBudget, tokens_in
from dsd_core.errors import UsageError
from dsd_engine.chat.tool_formats import ITEM, NAMESPACE, PYTHON_LITERALS, QUOTE, Keyed
from dsd_engine.grammar.cases import Case
from dsd_engine.grammar.json_syntax import JsonSyntax, intended_kinds
from dsd_engine.grammar.rules import Rules
from dsd_engine.grammar.schema import Schema
from dsd_engine.grammar.strings import ANYTHING, quoted, without_early_end

NEWLINE = r'"\n"?'
"""The newline that models may put after any argument."""


class TaggedRules(Rules):
    """Rules with tags, some of which are tokens of the vocabulary."""

    def __init__(self, vocabulary: Mapping[str, int]) -> None:
        super().__init__()
        self._vocabulary = vocabulary
        self.add("TEXT", r"/(.|\n)+/")

    def literal(self, text: str) -> str:
        """Return fixed text of a call format, with the tags that are tokens by their ids."""
        parts = tokens_in(text, self._vocabulary)
        return " ".join(f"<[{part}]>" if isinstance(part, int) else quoted(part) for part in parts)

    def any_of(self, texts: Sequence[str]) -> str:
        """Return any of several spellings of fixed text."""
        if len(texts) == 1:
            return self.literal(texts[0])
        return self.rule(" | ".join(self.literal(text) or '""' for text in texts))

    def closing(self, end: str, *, after_intersection: bool) -> str:
        """Return the tag that closes a value.

        llguidance panics where a special token is forced after a terminal with `&`. There the tag may also be spelled out as
        text, which reads the same and leaves nothing to force.
        """
        if after_intersection and self._is_token(end):
            return f"({self.literal(end)} | {quoted(end)})"
        return self.literal(end)

    def until(self, end: str, text: str = "") -> str:
        """Return any text, or the terminal `text`, followed by `end`."""
        first, *rest = tokens_in(end, self._vocabulary)
        if isinstance(first, int):
            return f"{self.terminal(text) if text else 'TEXT?'} {self.closing(end, after_intersection=' & ' in text)}"
        terminal = self.terminal(f"({text or f'/{ANYTHING}/'}) {quoted(first)}")
        # Unless a tag token ends it, the text could swallow `end`, so the match must be lazy.
        name = f"{'through' if rest else 'until'}_{terminal.lower()}"
        self.add(name if rest else f"{name}[lazy]", terminal)
        return f"{name} {self.closing(end.removeprefix(first), after_intersection=' & ' in text)}"

    def reasoning_until(self, end: str, closes: str, budget: ReasoningBudget | None) -> str:
        """Return reasoning within the budget, followed by `end`: its closing tag `closes`, or the tag of a call."""
        if budget is None:
            return self.until(end)
        if not self._is_token(closes):
            return self.until(end, rf"/(.|\n){{0,{budget.tokens * CHARACTERS_PER_TOKEN}}}/")
        # Text before the first token of `end` is among the tokens that are counted.
        tag = next(tag for tag in TAG.finditer(end) if tag.group() in budget.tags)
        counted = self._counted(budget) if budget.tokens else self.literal(end[: tag.start()])
        return f"{counted} <[{budget.tags[tag.group()]}]> {self.literal(end[tag.end() :])}"

    def _counted(self, budget: ReasoningBudget) -> str:
        """Return up to `budget.tokens` tokens, and those that finish the last character."""
        # A range of token ids matches exactly one token. llguidance needs ranges that do not overlap.
        partial = {key: self.rule(f"<[{','.join(map(str, ids))}]>") for key, ids in budget.partial.items()}
        whole = self.rule(f"<[^{','.join(map(str, sorted(budget.markup.union(*budget.partial.values()))))}]>")
        token = self.rule(" | ".join([whole, *partial.values()]))

        def finishes(missing: int) -> list[str]:
            counts = [count for count in range(1, missing + 1) if count in partial]
            return [f"{partial[count]} {rest}" for count in counts for rest in finishes(missing - count)] if missing else [""]

        last = [whole, *(f"{partial[key]} {rest}" for key in partial if key < 0 for rest in finishes(-key))]
        before = f"{token}{{0,{budget.tokens - 1}}}" if budget.tokens > 1 else ""
        return f"({before} ({' | '.join(last)}))?"

    def documents(self, syntax: JsonSyntax, tools: Mapping[str, Schema]) -> dict[str, str]:
        """Return the rule of each tool's arguments. Among hundreds of tools many take any object, so rules are shared."""
        schemas = {repr(schema): schema for schema in tools.values()}
        compiled = {key: syntax.document(schema, "object") for key, schema in schemas.items()}
        return {name: compiled[repr(schema)] for name, schema in tools.items()}

    def text_of(self, case: Case, end: str) -> str:
        return text_before(case, end, is_token=tokens_in(end, self._vocabulary) != [end])

    def _is_token(self, text: str) -> bool:
        """Test whether `text` starts with a tag that is a token."""
        return isinstance(next(iter(tokens_in(text, self._vocabulary)), ""), int)


def with_python(terminal: str) -> str:
    """Add Python's words to the alternatives of a terminal of booleans or null."""
    return " | ".join([terminal, *(quoted(word) for word, value in PYTHON_LITERALS.items() if quoted(value) in terminal)])


class BareKeys(JsonSyntax):
    """A syntax whose keys have neither quotes nor escapes. Undeclared ones match KEY."""

    KEY: str
    _rules: TaggedRules

    def __init__(self, rules: TaggedRules, *, forced: bool) -> None:
        super().__init__(rules, flexible=True, forced=forced)

    def _key(self, name: str) -> str:
        return quoted(name)

    def _other_key(self, declared: Sequence[str], limits: Sequence[str]) -> str:
        excluded = [f"~({'|'.join(map(quoted, declared))})"] if declared else []
        return self._rules.terminal(" & ".join([f"/{self.KEY}/", *limits, *excluded]))

    def _bare_members(self, cases: Sequence[Case]) -> str | None:
        """Return the rule of an object's members without braces around them."""
        options = [members or '""' for members in map(self._members, cases) if members is not None]
        return self._rules.rule(" | ".join(options)) if options else None


class BracedSyntax(BareKeys):
    """JSON with bare keys, and with strings between QUOTE tokens. Models also slip into JSON's own spaces and quotes."""

    KEY = r'[^{}\[\],:<"\x00-\x20][^{}\[\],:<"\x00-\x1F]*'

    def scalar(self, case: Case, kind: str) -> str | None:
        terminal = super().scalar(case, kind)
        return terminal and with_python(terminal)

    def _sign(self, sign: str) -> str:
        return self._rules.terminal(f'{quoted(sign)} " "?') if sign in ",:" and not self._forced else quoted(sign)

    def _string(self, case: Case) -> str:
        own = f"{self._rules.literal(QUOTE)} {self._rules.until(QUOTE, self._rules.text_of(case, QUOTE))}"
        return own if self._forced else f"{own} | {super()._string(case)}"


class KeyedSyntax(BareKeys):
    """The syntax that puts each argument between tags: a string verbatim, any other value as JSON."""

    KEY = r'[^<>"\x00-\x20][^<>"\x00-\x1F]*'

    def __init__(self, rules: TaggedRules, form: Keyed, *, forced: bool) -> None:
        super().__init__(rules, forced=forced)
        self._form = form
        self._json = JsonSyntax(rules, flexible=True, forced=forced)

    def _root(self, cases: Sequence[Case]) -> str | None:
        return self._bare_members(cases)

    def _sign(self, sign: str) -> str:
        return ""

    def _member(self, key: str, values: Sequence[Case]) -> str | None:
        form = self._form
        options = self._values(values, form.named, form.closes)
        if form.variant and not self._forced:
            with suppress(UsageError):  # An enum value contains the variant's closing tag.
                options += self._values(values, *form.variant)
        value = options and self._rules.rule(f"({' | '.join(options)}) {'' if self._forced else NEWLINE}")
        return f"{self._rules.literal(form.opens)} {key} {value}" if value else None

    def _values(self, values: Sequence[Case], named: str, closes: str) -> list[str]:
        """Return the alternatives for a value, from the tag `named` to the tag `closes`."""
        rules, named_json = self._rules, self._form.named_json
        kinds = [(case, kind) for case in values for kind in intended_kinds(case)]
        texts = [rules.text_of(case, closes) for case, kind in kinds if kind == "string"]
        others = [(case, kind) for case, kind in kinds if kind != "string"]
        text = " | ".join(f"({each})" for each in texts) if all(texts) else ""
        if texts and not named_json:
            # Any text is valid where any string is: the reader takes it for another type only if that is valid too.
            text, others = self._untyped(text, others) if text else ("", [])
        options = [f"{rules.literal(named)} {rules.until(closes, text)}"] if texts else []
        if texts and not text and named.endswith("\n") and closes.startswith("\n"):  # An empty string may have one newline.
            rules.add("empty[lazy]", quoted(closes[1:]))
            options.append(f"{rules.literal(named)} empty")
        if written := " | ".join(filter(None, [self._other_kind(*each) for each in others])):
            closing = rules.closing(closes, after_intersection=any(kind in ("integer", "number") for _, kind in others))
            options.append(f"{rules.literal(named_json or named)} ({written}) {closing}")
        return options

    def _other_kind(self, case: Case, kind: str) -> str | None:
        if kind in ("boolean", "null") and (terminal := self._json.scalar(case, kind)):
            return self._rules.terminal(with_python(terminal))
        return self._json.of_kind(case, kind)

    def _untyped(self, text: str, others: Sequence[tuple[Case, str]]) -> tuple[str, list[tuple[Case, str]]]:
        """Merge scalars into the terminal of constrained strings; return it and the arrays and objects.

        The lexer never backtracks, so those are told from strings by their first character.
        """
        nested = [(case, kind) for case, kind in others if kind in ("array", "object")]
        scalars = [self._json.scalar(*each) for each in others if each not in nested]
        if None in scalars:
            raise UsageError("this model's call format cannot enforce multipleOf where a string is allowed too", "leave it out")
        words = [with_python(each) if self._form.writes_python else each for each in scalars if each]
        text = " | ".join([text, *words])
        openers = "".join(r"\[" if kind == "array" else "{" for _, kind in nested)
        return f"({text}) & /([^{openers}]{ANYTHING})?/" if nested else text, nested


class NestedSyntax(BareKeys):
    """The syntax with an XML element for each member and item. A value's rule ends with its closing tag's NAMESPACE."""

    KEY = r"[^<>\/\x00-\x20][^<>\x00-\x1F]*"

    def __init__(self, rules: TaggedRules, *, forced: bool) -> None:
        super().__init__(rules, forced=forced)
        self._namespace = rules.closing(NAMESPACE, after_intersection=True)
        if self._namespace == quoted(NAMESPACE):
            # Where a string and an element may both follow, the string's lazy match would win over a greedy one.
            rules.add("namespace[lazy]", self._namespace)
            self._namespace = "namespace"

    def value(self, cases: Sequence[Case]) -> str | None:
        kinds = [(case, kind) for case in cases for kind in intended_kinds(case)]
        texts = [self._rules.text_of(case, NAMESPACE) for case, kind in kinds if kind == "string"]
        options = [super().value(cases)]
        if texts and all(texts):
            # The lexer never backtracks, so scalars must share the terminal of constrained strings.
            scalars = [self.scalar(case, kind) for case, kind in kinds if kind not in ("string", "array", "object")]
            options.append(self._rules.until(NAMESPACE, " | ".join(f"({each})" for each in (*texts, *scalars) if each)))
        elif texts:
            options.append(self._rules.until(NAMESPACE))
        return self._rules.rule(" | ".join(filter(None, options))) if any(options) else None

    def of_kind(self, case: Case, kind: str) -> str | None:
        content = None if kind == "string" else super().of_kind(case, kind)
        if content is None:
            return None
        # The template writes a null item as an empty element.
        return f"({content})? {self._namespace}" if kind == "null" else f"{content} {self._namespace}"

    def _sign(self, sign: str) -> str:
        return ""

    def _item(self, values: Sequence[Case]) -> str | None:
        element = self._member(quoted(ITEM), values)
        return element and self._rules.rule(element)

    def _member(self, key: str, values: Sequence[Case]) -> str | None:
        opens, closes = (self._rules.terminal(f'{quoted(bracket)} {key} ">"') for bracket in ("<", "</"))
        value = self.value(values)
        return value and f"{self._namespace} {opens} {value} {closes} {'' if self._forced else NEWLINE}"


def text_before(case: Case, end: str, *, is_token: bool) -> str:
    """Return the terminal of a case's strings where `end` follows, or "" for any string.

    Raises UsageError if an enum value contains `end`.
    """
    choices = case.choices_of("string")
    if any(f"{choice}{end}".index(end) < len(choice) for choice in choices):
        raise UsageError("an enum value in the schema contains a closing tag of this model's tool call format", "change it")
    guards = [] if choices or is_token else [without_early_end(part, end) for part in case.parts]
    return " & ".join(filter(None, [case.text, *guards]))
