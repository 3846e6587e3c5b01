"""Grammars for completions with reasoning and tool calls: text is free, and a call must match its tool's schema."""

from collections.abc import Mapping

from dsd_client.chat.output_format import OutputFormat, tokens_in
from dsd_client.chat.tools.argument_syntax import BracedSyntax, KeyedSyntax, NestedSyntax, TaggedRules
from dsd_core.chat.tool_formats import CallFormat, Keyed, Nested
from dsd_core.grammar.json_syntax import JsonSyntax
from dsd_core.grammar.schema import Schema
from dsd_core.grammar.strings import ANYTHING, quoted


def completion_grammar(
    form: OutputFormat,
    vocabulary: Mapping[str, int],
    *,
    tools: Mapping[str, Schema] | None = None,
    required: bool = False,
    parallel: bool = True,
    answer: Schema | None = None,
) -> str:
    """Return the llguidance grammar of a chat completion.

    `tools` maps each callable tool to the schema of its arguments, and `vocabulary` maps the tags that are tokens to their ids.
    Unless a call is `required`, a completion without calls must match the JSON schema `answer`, if one is given.
    """
    rules = _Rules(form, vocabulary, forced=required)
    if tools and form.calls:
        is_free = not required and answer is None
        body = rules.free(form.calls, tools, parallel) if is_free else rules.calls(form.calls, tools, parallel)
    else:
        is_free, body = answer is None, "TEXT?"
    if answer is not None and not required:
        content = f"{rules.literal(form.text)} {JsonSyntax(rules, flexible=False).document(answer)}"
        body = f"{body} | {content}" if tools else content
    rules.add("start", f"{rules.thoughts(is_free=is_free)} ({body})")
    return rules.joined()


def no_call_grammar(form: OutputFormat, vocabulary: Mapping[str, int], calls: CallFormat) -> str:
    """Return a grammar for reasoning and free text in which no tool call of the format `calls` can start."""
    rules = _Rules(form, vocabulary)
    rules.add("start", f"{rules.thoughts(is_free=True)} {rules.without_calls(calls)}")
    return rules.joined()


class _Rules(TaggedRules):
    """The rules of reasoning, text and tool calls."""

    def __init__(self, form: OutputFormat, vocabulary: Mapping[str, int], *, forced: bool = False) -> None:
        super().__init__(vocabulary)
        self._form = form
        self._forced = forced

    def thoughts(self, *, is_free: bool) -> str:
        """Return the rule for the leading reasoning. Free text needs none if it can spell the opening tag."""
        thoughts = self._form.thoughts
        if thoughts is None:
            return ""
        if is_free and not (self._form.is_thinking or self._form.text or self._is_token(thoughts.opens)):
            return ""
        gap = "" if is_free and self._form.calls and self._form.calls.tag else r" /\n+/?"
        inner = self.until(thoughts.closes) + gap
        if self._form.is_thinking:
            return inner
        blocks = f"({self.literal(thoughts.opens)} {inner})*"
        return f"({blocks} | {self.literal(thoughts.closes)})" if thoughts.closes_alone else blocks

    def calls(self, form: CallFormat, tools: Mapping[str, Schema], parallel: bool) -> str:
        """Return the rule for one tool call, or for one or more if `parallel` is set and the format allows it."""
        self._add_call(form, tools, form.opens)
        more = f" ({self.literal(form.between)} call)*" if parallel and (form.tag or form.is_message) else ""
        return f"{self.literal(form.first)} call{more} {self.literal(form.last)}"

    def free(self, form: CallFormat, tools: Mapping[str, Schema], parallel: bool) -> str:
        """Return the rule for free text in which the format's tag starts a constrained tool call."""
        if not form.tag:
            other = f"{self.literal(self._form.text)} TEXT?" if self._form.text else r"/([^{\n](.|\n)*)?/"
            calls = self.calls(form, tools, parallel)
            if form.is_message:
                other += f" ({self.literal(form.between)} {calls})?"
            return f"{calls} | {other}"
        if self._is_token(form.tag):
            if form.first:
                return f"TEXT? ({self.calls(form, tools, parallel)} TEXT?)?"
            self._add_call(form, tools, form.opens)
            return f"TEXT? {'(call TEXT?)*' if parallel else 'call?'}"
        if tokens_in(form.tag, self._vocabulary) != [form.tag]:  # DSML has a token inside its tag.
            group = self.calls(form, tools, parallel).removeprefix(self.literal(form.first))
            return f"{self.until(form.first)} {group} | TEXT?"
        self.add("text_and_tag[lazy]", f"/{ANYTHING}/ {quoted(form.tag)}")
        if form.first:
            group = self.calls(form, tools, parallel).removeprefix(self.literal(form.first))
            return f"text_and_tag {self.literal(form.first.removeprefix(form.tag))} {group} | TEXT?"
        self._add_call(form, tools, form.opens.removeprefix(form.tag))
        return "(text_and_tag call)* TEXT?" if parallel else "text_and_tag call | TEXT?"

    def without_calls(self, form: CallFormat) -> str:
        """Return the rule for free text without tool calls.

        If only the call tag is banned, a model imitates it or writes bare JSON, so the text may not start like either.
        """
        lookalike = rf'/\s*/ ("<" | "{{" | "[{{" | "[TOOL") /{ANYTHING}/'
        if thoughts := self._form.thoughts:
            tags = " | ".join(map(quoted, (thoughts.opens, thoughts.closes) if thoughts.closes_alone else (thoughts.opens,)))
            lookalike = rf"({lookalike}) & ~(/\s*/ ({tags}) /{ANYTHING}/)"
        text = f"TEXT & ~({lookalike})"
        if form.tag:
            text += f" & ~(/{ANYTHING}/ {quoted(form.tag)} /{ANYTHING}/)"
        return f"{self.literal(self._form.text)} {self.terminal(text)}?"

    def _add_call(self, form: CallFormat, tools: Mapping[str, Schema], opens: str) -> None:
        """Define the rule `call` for any of `tools`. `opens` is the text still to be generated before the tool's name."""
        syntax = self._syntax(form)
        gap = f"{quoted(form.arguments.gap)}? " if isinstance(form.arguments, Keyed) and form.arguments.gap else ""
        calls, documents = [], dict[str, str]()
        for name, schema in tools.items():
            if (key := repr(schema)) not in documents:  # Among hundreds of tools, many take any object.
                documents[key] = syntax.document(schema, "object")
            if form.is_name_last:
                calls.append(f"{self.literal(opens)} {documents[key]} {self.literal(form.named + name + form.closes)}")
                continue
            header = self.literal(opens + name + form.before_arguments(name))
            if form.call_id:
                call_id = f"({self.literal(form.call_id.opens)} /{form.call_id.pattern}/)?"
                header = f"{self.literal(opens + name)} {call_id} {self.literal(form.named)}"
            calls.append(f"{header} {documents[key]} {gap}{self.literal(form.closes)}")
        self.add("call", " | ".join(calls))

    def _syntax(self, form: CallFormat) -> JsonSyntax:
        if form.arguments is None:
            return JsonSyntax(self, flexible=True, forced=self._forced)
        if isinstance(form.arguments, Keyed):
            return KeyedSyntax(self, form.arguments, forced=self._forced)
        if isinstance(form.arguments, Nested):
            return NestedSyntax(self, forced=self._forced)
        return BracedSyntax(self, forced=self._forced)
