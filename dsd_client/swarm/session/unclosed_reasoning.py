"""Gets an answer from a model that does not close its reasoning, by writing the closing tag for it.

    |-------------------- reasoning --------------------| closing tag |------ answer ------|
                                                        ^ an end token, or the start of the reserve      ^ the token limit

A grammar could force that tag, but would cost a mask for every token of every chat. Here the completion is generated in
stretches within one session, and the first ends before the reserve. Each stretch only appends to the committed tokens, so no
stage prefills or rolls back anything, and a request that ends within the first pays only for a parse of its output.

A small limit is all reserve. The closing tag then follows the opening one at once, as if reasoning were switched off.
"""

import asyncio
import re
from collections.abc import AsyncGenerator, Sequence
from contextlib import aclosing
from dataclasses import dataclass, field, replace
from functools import cached_property, lru_cache
from typing import Any

from dsd_client.processing.control_tokens import ControlTokens
from dsd_client.processing.output.answer_reserve import answer_reserve
from dsd_client.processing.output.output_format import tokens_in
from dsd_client.processing.output.output_parser import OutputParser, text_in
from dsd_client.processing.output.output_structure import OutputStructure
from dsd_client.processing.results import Token
from dsd_client.processing.target_model import TargetModel
from dsd_client.swarm.session.driver import Conversation
from dsd_core.speculation.acceptance.zones import Zones
from dsd_core.speculation.events import CommittedToken, Origin
from dsd_core.speculation.frames import Candidate
from dsd_core.speculation.ids import TokenId
from dsd_core.speculation.sampling.history import History
from dsd_engine.chat.reasoning_formats import PROBE_ANSWER, ReasoningTags, render_probe_turn
from dsd_engine.grammar.matcher import Matcher

Commits = AsyncGenerator[tuple[CommittedToken, ...], None]

WORD_SEARCH_TOKENS = 8
"""How far the end of a word is looked for. A template strips white space from reasoning, and punctuation merges with a line
break. The next turn's prompt would then differ, and a hybrid model would prefill all the reasoning again."""
MAX_BREAK_SEARCH_TOKENS = 16
"""How far the end of a character or a tag is looked for. A model may write invalid bytes, or hidden tokens, without end."""
MAX_SINGLE_STEPS = 48
"""The most tokens that are generated one by one. That also covers the headers after a closing tag."""


@dataclass
class ReasoningCloser:
    """Generates one completion of a model with known reasoning tags."""

    conversation: Conversation
    target: TargetModel
    structure: OutputStructure
    prompt: Sequence[int]
    output: Sequence[Token]
    """The caller's list of the tokens that were yielded so far, with their text."""
    limit: int
    matcher: Matcher | None
    """The grammar of `structure`, if it has one. The stages apply it to the forced tokens too."""
    zones: Zones | None
    is_exact: bool
    has_drift_budget: bool
    has_closed_at_limit: bool = field(default=False, init=False)

    def __post_init__(self) -> None:
        assert self.structure.form.thoughts is not None
        self._tags: ReasoningTags = self.structure.form.thoughts
        self._parser = OutputParser(self.structure.form, self.structure.tools)
        self._parsed = 0
        """The tokens of `output` that the parser has read."""
        self._has_answer = False
        self._unused_closings: list[list[TokenId]] | None = None
        self._latest: CommittedToken | None = None
        self._end: CommittedToken | None = None
        """The end token that the model has chosen. It is held back, since the closing tag may replace it."""

    async def tokens(self) -> Commits:
        """Yield the completion's tokens as they are committed."""
        parts = self._close_at_start, self._up_to_reserve, self._close_at_reserve, self._rest, self._replace_end, self._rest
        for part in parts:
            async with aclosing(part()) as commits:
                async for committed in commits:
                    yield committed
        if self._end is not None:
            yield (self._end,)

    @cached_property
    def _reasoning_tokens(self) -> int | None:
        """The tokens after which reasoning is closed at the next break, or None if that is left to the model or the grammar."""
        form = self.structure.form
        is_switched_off = form.budget is not None and form.budget.tokens == 0
        if is_switched_off or not self.structure.reserves_answer:
            return None
        parts = tokens_in(f"\n{self._tags.closes}{self._tags.content}", form.token_ids)
        margin = WORD_SEARCH_TOKENS + sum(len(part) if isinstance(part, str) else 1 for part in parts)
        return max(0, self.limit - answer_reserve(self.limit) - margin)

    async def _close_at_start(self) -> Commits:
        """Close the reasoning that the prompt has opened, if the limit leaves it no tokens."""
        if self._reasoning_tokens != 0 or not self.structure.form.is_thinking:
            return
        closings = await self._closings()
        if self._allows(closings[0]):
            async with aclosing(self._stretch(1, after=self._take(closings))) as commits:
                async for committed in commits:
                    yield committed

    def _up_to_reserve(self) -> Commits:
        return self._stretch(self.limit if self._reasoning_tokens is None else self._reasoning_tokens)

    async def _close_at_reserve(self) -> Commits:
        """Go on token by token until the answer has begun, and write the closing tag where reasoning allows it."""
        if self._end is not None or self._reasoning_tokens is None:
            return
        closings = await self._closings()
        word_search = WORD_SEARCH_TOKENS if self._reasoning_tokens else 0
        for step in range(MAX_SINGLE_STEPS):
            await asyncio.to_thread(self._parse)
            is_due = step >= MAX_BREAK_SEARCH_TOKENS or self._is_break(needs_word=step < word_search)
            if closings and self._parser.is_thinking and is_due and self._allows(closings[0]):
                assert self._latest is not None, "a break follows a token"
                yield _forced(self._take(closings), self._latest)
                await asyncio.to_thread(self._parse)
            is_answering = self._has_answer and not self._parser.is_thinking
            if is_answering or not closings or len(self.output) >= self.limit:
                return
            async with aclosing(self._stretch(1)) as commits:
                async for committed in commits:
                    yield committed
            if self._end is not None:
                return

    def _rest(self) -> Commits:
        return self._stretch(self.limit - len(self.output))

    async def _replace_end(self) -> Commits:
        """Write the closing tag in place of an end token within the reasoning. A grammar demands that tag itself."""
        if self._end is None or self.matcher is not None:
            return
        await asyncio.to_thread(self._parse)
        if not self._parser.is_thinking:
            return
        closing = await asyncio.to_thread(self._encode, self._tags.closes + self._tags.content)
        if len(self.output) + len(closing) >= self.limit:
            return
        end, self._end, self.is_exact = self._end, None, True
        first, *others = _forced(closing, end)
        yield replace(first, judge=end.judge), *others  # An audit still checks that the model chose to end here.

    async def _stretch(self, count: int, after: Sequence[TokenId] = ()) -> Commits:
        """Yield up to `count` further tokens, unless the model has ended its turn.

        The forced tokens `after` come first. They are yielded with the model's first, since the stages may yet refuse.
        """
        if self._end is not None or count < 1:
            return
        is_resumed, end_tokens = bool(self.output), self.target.end_tokens
        text = [*self.prompt, *(token.id for token in self.output), *after] if is_resumed or after else self.prompt
        has_spent_drift = self.has_drift_budget and any(token.drift for token in self.output)
        is_exact = self.is_exact or has_spent_drift  # The session would spend the budget anew.
        counts = self.conversation.session.counts
        cached_before = counts.cached_tokens
        answer = self.conversation.answer(text, count, end_tokens, self.zones, is_exact, is_resumed=is_resumed)
        try:
            async with aclosing(answer):
                async for chosen in answer:
                    self._latest = chosen[-1]
                    committed, after = (*_forced(after, chosen[0]), *chosen), ()
                    if self._latest.token in end_tokens:
                        committed, self._end = committed[:-1], self._latest
                    if committed:
                        yield committed
        finally:
            counts.prompt_tokens = len(self.prompt)
            counts.cached_tokens = cached_before if is_resumed else min(counts.cached_tokens, len(self.prompt))

    def _parse(self) -> None:
        parts = self._parser.read(self.output[self._parsed :])
        self._parsed = len(self.output)
        self._has_answer |= bool(text_in(parts).strip() or self._parser.undecided.strip() or self._parser.calls)

    def _is_break(self, *, needs_word: bool) -> bool:
        """Test whether the output ends outside any character and tag, and if `needs_word`, with a letter or a digit."""
        text = self.output[-1].text if self.output else ""
        return text[-1:].isalnum() and not self._parser.held if needs_word else bool(text) and not self._parser.held.strip()

    async def _closings(self) -> list[list[TokenId]]:
        if self._unused_closings is None:
            self._unused_closings = await asyncio.to_thread(self._encode_closings)
        return self._unused_closings

    def _encode_closings(self) -> list[list[TokenId]]:
        """Return what to write each time that reasoning is found.

        The content's header would rule out a tool call, so it is written only if the model reasons once more.
        """
        closes = _gap_before_closing(self.target.tokenizer, self._tags) + self._tags.closes
        may_call_instead = self.structure.form.calls is not None and self._tags.content
        return [self._encode(text) for text in [*([closes] if may_call_instead else []), closes + self._tags.content]]

    def _allows(self, closing: Sequence[TokenId]) -> bool:
        """Test whether the grammar admits `closing`, and the limit a token after it."""
        if len(self.output) + len(closing) >= self.limit:
            return False
        if self.matcher is None:
            return True
        closed = History().with_drafts([*(token.id for token in self.output), *closing])
        return self.matcher.valid_length(closed) == len(closed)

    def _take(self, closings: list[list[TokenId]]) -> list[TokenId]:
        """Remove and return the next closing, which the caller writes."""
        closing = closings.pop(0)
        self.has_closed_at_limit = True
        if self.zones is not None:
            for token in closing:
                self.zones.push(token)
        return closing

    def _encode(self, text: str) -> list[TokenId]:
        control = ControlTokens.of(self.target.tokenizer)
        return list(map(TokenId, control.encode(text, self.target, add_special_tokens=False, continues=True)))


@lru_cache(maxsize=8)
def _gap_before_closing(tokenizer: Any, tags: ReasoningTags) -> str:
    """Return the white space that the template writes between earlier reasoning and its closing tag."""
    gap = re.search(rf"{PROBE_ANSWER['reasoning_content']}(\s*){re.escape(tags.closes)}", render_probe_turn(tokenizer))
    return gap[1] if gap else ""


def _forced(tokens: Sequence[TokenId], beside: CommittedToken) -> tuple[CommittedToken, ...]:
    """Return tokens that are certain, as under a grammar. No lane has chosen them, so they have no judge."""
    forced = []
    for token in tokens:
        verdict = replace(beside.verdict, top=(Candidate(token, log_prob=0.0, score=0.0),))
        forced.append(CommittedToken(token, Origin.BONUS, verdict, judge=None, is_forced=True))
    return tuple(forced)
