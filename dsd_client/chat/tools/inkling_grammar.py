"""The grammar of Inkling's messages, which `inkling_parser.py` describes."""

from collections.abc import Mapping

from dsd_client.chat.tools.argument_syntax import TaggedRules
from dsd_client.processing.output.output_format import OutputFormat
from dsd_engine.chat.reasoning_formats import INKLING_END, INKLING_REASONING
from dsd_engine.chat.template import INKLING_AUTHOR
from dsd_engine.chat.tool_formats import INKLING
from dsd_engine.grammar.json_syntax import JsonSyntax
from dsd_engine.grammar.schema import Schema
from dsd_engine.grammar.strings import quoted

NEXT = INKLING_REASONING.closes
"""Ends a message and starts the next."""


def inkling_grammar(
    form: OutputFormat,
    vocabulary: Mapping[str, int],
    tools: Mapping[str, Schema],
    *,
    required: bool = False,
    parallel: bool = True,
    answer: Schema | None = None,
) -> str:
    """Return the grammar of a completion. The arguments are those of `completion_grammar`."""
    rules = TaggedRules(vocabulary)
    text, end = rules.literal(INKLING_REASONING.content), rules.literal(INKLING_END)
    reasoning = rules.reasoning_until(NEXT, NEXT, form.budget)
    thought = f"{rules.literal(INKLING_REASONING.opens)} {reasoning}"

    before = [] if form.budget else [thought]
    endings = [_calls(rules, tools, forced=required, parallel=parallel)] if tools else []
    if answer is not None and not required:
        endings.append(f"{text} {JsonSyntax(rules, flexible=False).document(answer)} {end}?")
    elif not required:
        before.append(f"{text} TEXT? {rules.literal(NEXT)}")
        endings.append(f"{text} TEXT? {end}?")

    first = reasoning if form.is_thinking else f"({thought})?" if form.budget else ""
    messages = f"({' | '.join(before)})*" if before else ""
    turn = f"{first} {messages} ({' | '.join(endings)})"
    rules.add("start", f"TEXT? ({end} | {rules.literal(NEXT)} {turn})?" if form.continues_content else turn)
    return rules.joined()


def _calls(rules: TaggedRules, tools: Mapping[str, Schema], *, forced: bool, parallel: bool) -> str:
    """Return the rule of calls. Some models leave the name out of the header."""
    documents = rules.documents(JsonSyntax(rules, flexible=True, forced=forced), tools)
    calls = [f"{quoted(name)}? {rules.literal(INKLING.opens + name + INKLING.named)} {documents[name]}" for name in tools]
    rules.add("call", f"({' | '.join(calls)}) {rules.literal(INKLING.closes)}")
    return f"call ({rules.literal(INKLING_AUTHOR)} call)*" if parallel else "call"
