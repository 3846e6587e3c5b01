"""The notices and offers of `dsd-client chat` when a conversation fills the context."""

from collections.abc import Sequence
from dataclasses import replace

import click

from dsd_client.chat.documents.files import Document
from dsd_client.chat.history import ChatHistory
from dsd_client.chat.truncation import COMPLETION_DIVISOR, truncate
from dsd_client.swarm.capacity import prompt_too_long, with_longer_context
from dsd_core.errors import PromptTooLong


def cut_answer_notice(history: ChatHistory, context: int) -> str:
    """Return the notice for the last answer of `history`, which has reached the context length of `context` tokens."""
    has_earlier_turns = len(history.messages) - history.dropped > 2
    advice = "start a new conversation" if has_earlier_turns else "shorten the message, or ask for a shorter answer"
    advice = with_longer_context(advice, prompt_too_long(context, context, history.target.shape.max_positions))
    return f"[The answer was cut, because the context of {context} tokens is full; {advice}.]"


def too_long_notice(history: ChatHistory, said: str, documents: Sequence[Document], error: PromptTooLong) -> str:
    """Return the notice for a message that did not fit after `history`. It advises /clear only if that can help."""
    file_tokens = {document.name: len(history.target.encode(document.shown)) for document in documents}
    tokens = len(history.target.encode(said)) + sum(file_tokens.values())
    is_too_long_alone = error.limit is not None and tokens >= error.limit
    if is_too_long_alone and documents:
        sizes = ", ".join(f"{name} has {count:,}" for name, count in file_tokens.items())
        advice = with_longer_context("attach less", error)
        return f"The message alone exceeds the context of {error.limit:,} tokens, and {sizes}: {advice}."
    if not history.messages:
        return str(error)
    if is_too_long_alone:
        advice = with_longer_context("send a shorter one", error)
        return f"The conversation is full with this message alone, which has {tokens:,} tokens: {advice}."
    return f"The conversation is full: {with_longer_context('use /clear, or send a shorter message', error)}."


def offer_truncation(history: ChatHistory, context: int, cut_tokens: int = 0) -> bool:
    """Offer to drop old reasoning and turns. Return whether the prompt is shorter: it would help, and the user agrees.

    If the context has cut the last answer after `cut_tokens`, that answer is dropped too, and the next may be twice as long.
    """
    asked = history.messages[:-1] if cut_tokens else history.messages
    max_tokens = max(1, context - max(context // COMPLETION_DIVISOR, 2 * cut_tokens))
    whole = replace(history, messages=asked)
    bare = replace(whole, reasoning_from=len(asked))
    kept = truncate(replace(bare, dropped=0), max_tokens, context)
    dropped = len(asked) - len(kept.messages)
    turns = sum(message["role"] == "user" for message in asked[history.dropped : dropped])
    is_shorter = turns or len(bare.whole_prompt()) < len(whole.whole_prompt())
    if not is_shorter or len(kept.whole_prompt()) >= context:
        return False
    oldest = {0: "earlier reasoning", 1: "oldest turn"}.get(turns, f"oldest {turns} turns")
    action = "answer again" if cut_tokens else "answer"
    question = f"The conversation is full. Drop its {oldest} from the context, and {action}?"
    try:
        if not click.confirm(question, default=True):
            return False
    except click.Abort:
        click.echo()
        return False
    if cut_tokens:
        history.forget_last_turn()
    history.shorter_prompt(max(dropped, history.dropped), len(asked))
    return True
