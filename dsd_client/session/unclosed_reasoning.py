"""Gets an answer from a model that ends its turn within its reasoning, by writing the closing tag in place of the end token.

A grammar could mask that token, but would cost a mask for every token of every chat. This costs a parse of the finished
output, and one short prefill in the same session where it happens.
"""

import asyncio
from collections.abc import AsyncGenerator, Sequence
from contextlib import aclosing
from dataclasses import replace

from dsd_client.chat.control_tokens import ControlTokens
from dsd_client.chat.output_format import OutputFormat
from dsd_client.chat.output_parser import OutputParser
from dsd_client.results import Token
from dsd_client.session.driver import Conversation
from dsd_client.target_model import TargetModel
from dsd_core.decoding.events import CommittedToken, Origin
from dsd_core.decoding.frames import Candidate
from dsd_core.decoding.ids import TokenId

Commits = AsyncGenerator[tuple[CommittedToken, ...], None]


async def with_closed_reasoning(
    answer: Commits,
    conversation: Conversation,
    target: TargetModel,
    form: OutputFormat,
    prompt: Sequence[int],
    output: Sequence[Token],
    max_new_tokens: int,
) -> Commits:
    """Yield the tokens of `answer`. If it ends within its reasoning, close that once, and yield what follows.

    `output` is the caller's list of the tokens that were yielded so far, with their text.
    """
    end: CommittedToken | None = None
    async with aclosing(answer):
        async for committed in answer:
            if committed[-1].token in target.end_tokens:
                committed, end = committed[:-1], committed[-1]
            if committed:
                yield committed
    if end is None:
        return
    closing = await asyncio.to_thread(_missing_tag, target, form, output)
    tokens_left = max_new_tokens - len(output) - len(closing)
    if not closing or tokens_left < 1:
        yield (end,)
        return
    first, *others = (_forced(TokenId(token), end) for token in closing)
    yield replace(first, judge=end.judge), *others  # An audit still checks that the model chose to end here.

    counts, heard = conversation.session.counts, dict(conversation.heard)
    of_request = counts.prompt_tokens, counts.cached_tokens
    continued = [*prompt, *(token.id for token in output)]
    try:
        async with aclosing(conversation.answer(continued, tokens_left, target.end_tokens, is_exact=True)) as rest:
            async for committed in rest:
                yield committed
    finally:
        counts.prompt_tokens, counts.cached_tokens = of_request
        conversation.heard.update(heard)  # The lanes that verified the reasoning may have sent nothing since.


def _missing_tag(target: TargetModel, form: OutputFormat, output: Sequence[Token]) -> list[int]:
    """Return the tokens that lead from the reasoning to the content, or none unless `output` ends within its reasoning."""
    parser = OutputParser(form)
    parser.read(output)
    if form.thoughts is None or not parser.is_thinking:
        return []
    text = form.thoughts.closes + form.thoughts.content
    return ControlTokens.of(target.tokenizer).encode(text, target, add_special_tokens=False, continues=True)


def _forced(token: TokenId, end: CommittedToken) -> CommittedToken:
    """Return a token that is certain, as under a grammar. No lane has chosen it, so it has no judge."""
    verdict = replace(end.verdict, top=(Candidate(token, log_prob=0.0, score=0.0),))
    return CommittedToken(token, Origin.BONUS, verdict, judge=None)
