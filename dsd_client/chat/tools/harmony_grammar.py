"""The grammar of gpt-oss's Harmony messages. It allows the parts of a header in each order that the model writes."""

from collections.abc import Mapping

from dsd_client.chat.tools.argument_syntax import TaggedRules
from dsd_client.processing.output.harmony_parser import CHANNEL, CONSTRAIN, END, FUNCTIONS, MESSAGE
from dsd_client.processing.output.output_format import OutputFormat
from dsd_engine.chat.reasoning_formats import GPT_OSS_REASONING
from dsd_engine.grammar.json_syntax import JsonSyntax
from dsd_engine.grammar.schema import Schema
from dsd_engine.grammar.strings import quoted

NEXT = GPT_OSS_REASONING.closes
"""Ends a message and starts the next."""
CONTENT_TYPE = "[A-Za-z0-9_-]{1,16}"


def harmony_grammar(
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
    channel, message, follows = map(rules.literal, (CHANNEL, MESSAGE, NEXT))
    rules.add("typed", f'(" "? {rules.literal(CONSTRAIN)} / ?{CONTENT_TYPE}/ | / {CONTENT_TYPE}/)? {message}')
    stray = f'({channel} "commentary" " to=assistant"?)?'
    final = f'{stray} {channel} "final" typed'
    # Without tools, a model that opens a commentary message is about to call one.
    preamble = f'{channel} "commentary" {message}' if tools and answer is None else ""

    endings = [_calls(rules, tools, forced=required, parallel=parallel)] if tools else []
    before = [f"{preamble} {rules.until(NEXT)}"] if preamble else []
    if answer is not None and not required:
        endings.append(f"{final} {JsonSyntax(rules, flexible=False).document(answer)}")
    elif not required:
        endings += [f"{header} TEXT? {rules.rule(rules.literal(END))}?" for header in (final, preamble) if header]
        before += [f"{final} TEXT? {follows}"] if tools else []

    reasoning = rules.reasoning_until(NEXT, NEXT, form.budget)
    thought = f'{stray} {channel} "analysis" {message} {reasoning}'
    first = reasoning if form.is_thinking else f"({thought})?" if form.budget else ""
    before += [] if form.budget else [thought]
    messages = f"({' | '.join(before)})*" if before else ""
    rules.add("start", f"{first} {messages} ({' | '.join(endings)})")
    return rules.joined()


def _calls(rules: TaggedRules, tools: Mapping[str, Schema], *, forced: bool, parallel: bool) -> str:
    """Return the rule of calls. The channel stands before the recipient, after it, or in both places."""
    rules.add("channel", f'{rules.literal(CHANNEL)} ("commentary" | "analysis")')
    rules.add("addressed", 'channel? typed' if forced else r'channel? typed /[ \n]/?')
    documents = rules.documents(JsonSyntax(rules, flexible=True, forced=forced), tools)
    # A recipient is one terminal, because the lexer never backtracks from a stray " to=assistant".
    recipients = {name: rules.terminal(f'" to=" {quoted(FUNCTIONS)}? {quoted(name)}') for name in tools}
    rules.add("call", " | ".join(f"{recipients[name]} addressed {documents[name]}" for name in tools))
    return f"channel? call ({rules.literal(NEXT)} channel? call)*" if parallel else "channel? call"
