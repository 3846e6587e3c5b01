"""Grammars for completions with reasoning and tool calls: text is free, and a call must match its tool's schema."""

from collections.abc import Mapping
from dataclasses import replace

from dsd_client.chat.tools.argument_syntax import NEWLINE, BracedSyntax, KeyedSyntax, NestedSyntax, TaggedRules
from dsd_client.chat.tools.harmony_grammar import harmony_grammar
from dsd_client.chat.tools.inkling_grammar import inkling_grammar
from dsd_client.chat.tools.python_syntax import KeywordSyntax
from dsd_client.processing.output.output_format import TAG, OutputFormat
from dsd_engine.chat.python_calls import Pythonic
from dsd_engine.chat.reasoning_formats import GPT_OSS_REASONING, INKLING_REASONING
from dsd_engine.chat.tool_formats import CallFormat, Keyed, Nested, Variants
from dsd_engine.grammar.json_syntax import JsonSyntax
from dsd_engine.grammar.schema import Schema
from dsd_engine.grammar.strings import ANYTHING, quoted

MESSAGE_GRAMMARS = {GPT_OSS_REASONING: harmony_grammar, INKLING_REASONING: inkling_grammar}
"""The grammars of the formats whose messages come in any order, by their reasoning tags."""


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
    A required call must be spelled as the template does; otherwise the format's `Variants` pass too.
    """
    if form.thoughts in MESSAGE_GRAMMARS:
        grammar = MESSAGE_GRAMMARS[form.thoughts]
        callable_tools = tools if tools and form.calls else {}
        return grammar(form, vocabulary, callable_tools, required=required, parallel=parallel, answer=answer)
    rules, early_calls = _Rules(form, vocabulary, forced=required), ""
    is_free, body = answer is None and not required, "TEXT?"
    if tools and form.calls:
        # A model that is made to call is held to the template's spelling, whose tokens cost no round trips.
        calls = replace(form.calls, variants=Variants()) if required else form.calls
        rules.add_call(calls, tools)
        body = rules.free(calls, parallel) if is_free else rules.calls(calls, parallel)
        early_calls = rules.early_calls(calls, parallel) if form.thoughts and form.early_call_tag else ""
    if answer is not None and not required:
        content = rules.content(JsonSyntax(rules, flexible=False).document(answer))
        body = f"{body} | {content}" if tools else content
    elif form.text and not tools:
        body = rules.content(body)
    is_any_text = is_free and not form.text and (not (tools and form.calls) or bool(form.calls and form.calls.tag))
    rules.add("start", rules.after_reasoning(body, early_calls, is_free=is_free, may_close_again=is_any_text))
    return rules.joined()


def no_call_grammar(form: OutputFormat, vocabulary: Mapping[str, int], calls: CallFormat) -> str:
    """Return a grammar for reasoning and free text in which no tool call of the format `calls` can start."""
    if form.thoughts in MESSAGE_GRAMMARS:
        return MESSAGE_GRAMMARS[form.thoughts](form, vocabulary, {})
    rules = _Rules(form, vocabulary)
    rules.add("start", rules.after_reasoning(rules.without_calls(calls), is_free=True))
    return rules.joined()


class _Rules(TaggedRules):
    """The rules of reasoning, text and tool calls."""

    def __init__(self, form: OutputFormat, vocabulary: Mapping[str, int], *, forced: bool = False) -> None:
        super().__init__(vocabulary)
        self._form = form
        self._forced = forced

    def after_reasoning(self, body: str, early_calls: str = "", *, is_free: bool, may_close_again: bool = False) -> str:
        """Return the rule of a completion: reasoning and then `body`, or open reasoning that `early_calls` go on from.

        `may_close_again` lets a model mark where its thought ends if it goes on after a forced tag; see `SecondClosing`.
        """
        form, thoughts = self._form, self._form.thoughts
        if thoughts is None:
            return body
        opens, closes, is_token = self.literal(thoughts.opens), self.literal(thoughts.closes), self._is_token(thoughts.opens)
        if form.is_closed:
            return rf"({opens} /\n{{1,2}}/? {closes})? ({body})" if is_free and is_token else body
        if is_free and not (form.is_thinking or form.text or is_token):
            if form.budget is None:
                return body  # Free text can spell the reasoning.
            self.add("opening[lazy]", opens)  # A greedy match would go on as free text.
            opens = "opening"
        gap = "" if is_free and form.calls and form.calls.tag else r" /\n+/?"
        inner = self.reasoning_until(thoughts.closes, thoughts.closes, form.budget) + gap
        if may_close_again and self._is_token(thoughts.closes):
            inner += f" (TEXT? {closes})?"
        if form.is_thinking:
            return f"{inner} ({body}) | {early_calls}" if early_calls else f"{inner} ({body})"
        blocks = f"({opens} {inner}){'?' if form.budget else '*'}"
        closed = f"({blocks} | {closes})" if thoughts.closes_alone else blocks
        early = f" | {'' if form.budget else blocks} {opens} {early_calls}" if early_calls else ""
        return f"{closed} ({body}){early}"

    def content(self, body: str) -> str:
        """Return the rule of the content `body` with the tags around it."""
        closes = self._form.text_closes
        return f"{self.literal(self._form.text)} {body}" + (f" {self.literal(closes)}?" if closes else "")

    def calls(self, form: CallFormat, parallel: bool) -> str:
        """Return the rule for one tool call, or for one or more if `parallel` is set and the format allows it."""
        return f"{self.any_of(form.spellings('first', 'opens'))} {self._from_name(form, parallel)}"

    def early_calls(self, form: CallFormat, parallel: bool) -> str:
        """Return the rule for reasoning that calls end, without its closing tag."""
        assert self._form.thoughts is not None
        reasoning = self.reasoning_until(form.tag, self._form.thoughts.closes, self._form.budget)
        return f"{reasoning} {self._rest_of_opening(form, form.tag)} {self._from_name(form, parallel)}"

    def free(self, form: CallFormat, parallel: bool) -> str:
        """Return the rule for free text in which the format's tag starts a constrained tool call."""
        if not form.tag or self._form.text_closes:
            calls = self.calls(form, parallel)
            has_tags = self._form.text or self._form.text_closes
            other = self.content("TEXT?") if has_tags else f"{self._text_unlike_a_call(form)}?"
            if form.is_message:
                other += f" ({self.literal(form.between)} {calls})?"
            return f"{calls} | {other}"
        opened = self.rule(" | ".join(f"{self.until(tag)} {self._rest_of_opening(form, tag)}" for tag in form.spellings("tag")))
        if form.ends_turn:
            return f"{opened} {self._from_name(form, parallel)} | TEXT?"
        if form.first:
            # Text after the list is free only if it cannot spell the tag of another.
            after = "TEXT?" if all(map(self._is_token, form.spellings("tag"))) else r"/\n{1,2}/?"
            return f"{opened} {self._from_name(form, parallel)} {after} | TEXT?"
        return f"({opened} call)* TEXT?" if parallel else f"{opened} {self._from_name(form, parallel)} | TEXT?"

    def without_calls(self, form: CallFormat) -> str:
        """Return the rule for free text without tool calls.

        If only the call tag is banned, a model imitates it or writes bare JSON, so the text may not start like either.
        """
        lookalike = rf'/\s*/ ("<" | "{{" | "[{{" | "[TOOL") /{ANYTHING}/'
        if (thoughts := self._form.thoughts) and not self._form.is_closed:
            tags = " | ".join(map(quoted, (thoughts.opens, thoughts.closes) if thoughts.closes_alone else (thoughts.opens,)))
            lookalike = rf"({lookalike}) & ~(/\s*/ ({tags}) /{ANYTHING}/)"
        text = f"TEXT & ~({lookalike})"
        if form.tag:
            # Banning only the whole of DSML's tags would let the token within them reach the content.
            banned = " | ".join(map(quoted, [*form.spellings("tag"), *TAG.findall(form.tag)[:1]]))
            text += f" & ~(/{ANYTHING}/ ({banned}) /{ANYTHING}/)"
        return self.content(f"{self.terminal(text)}?")

    def add_call(self, form: CallFormat, tools: Mapping[str, Schema]) -> None:
        """Define the rule `call` for a call of any of `tools`, from the end of its opening delimiter on."""
        documents, closes = self.documents(self._syntax(form), tools), self.any_of(form.spellings("closes"))
        gap = f"{quoted(form.arguments.gap)}? " if isinstance(form.arguments, Keyed) and form.arguments.gap else ""
        call_id = f"({self.literal(form.call_id.opens)} /{form.call_id.pattern}/)?" if form.call_id else ""
        calls = []
        for name, document in documents.items():
            if form.is_name_last:
                calls.append(f"{document} {self.literal(form.named + name + form.closes)}")
                continue
            named = self.literal(form.before_arguments(name)) if form.renamed else self.any_of(form.spellings("named"))
            calls.append(f"{quoted(name)} {call_id} {named} {document} {gap}{closes}")
        leading_id = f"/{form.leading_id.pattern}/ {quoted(form.leading_id.closes)} " if form.leading_id else ""
        self.add("call", f"{leading_id}({' | '.join(calls)})")

    def _from_name(self, form: CallFormat, parallel: bool) -> str:
        """Return the rule for the calls that follow the opening delimiter of the first one."""
        is_list = parallel and (form.tag or form.is_message or form.variants.between)
        more = f" ({self.any_of(form.spellings('between', 'opens'))} call)*" if is_list else ""
        # Nemotron's template ends the last call with a newline too.
        newline = NEWLINE if isinstance(form.arguments, Keyed) and form.between == "\n" else ""
        return f"call{more} {self.any_of(form.spellings('last'))} {newline}"

    def _rest_of_opening(self, form: CallFormat, tag: str) -> str:
        """Return what may stand between `tag` and the name of the first call."""
        return self.any_of([text.removeprefix(tag) for text in form.spellings("first", "opens") if text.startswith(tag)])

    def _text_unlike_a_call(self, form: CallFormat) -> str:
        """Return the terminal of content where calls have no tag. It may be a JSON object with another first key."""
        opening = [form.opens] if form.is_message else []
        starts = " | ".join(map(quoted, ['{"name"', '{"type"', *form.variants.first, *opening]))
        return self.terminal(rf'/([^{{\n]|\{{"){ANYTHING}/ & ~(({starts}) /{ANYTHING}/)')

    def _syntax(self, form: CallFormat) -> JsonSyntax:
        if form.arguments is None:
            return JsonSyntax(self, flexible=True, forced=self._forced)
        if isinstance(form.arguments, Keyed):
            return KeyedSyntax(self, form.arguments, forced=self._forced)
        if isinstance(form.arguments, Nested):
            return NestedSyntax(self, forced=self._forced)
        if isinstance(form.arguments, Pythonic):
            return KeywordSyntax(self, forced=self._forced)
        return BracedSyntax(self, forced=self._forced)
