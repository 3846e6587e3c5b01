"""Leaves old reasoning out of a chat's prompt, before any turn has to go. Some templates, such as Qwen3.8's, keep all of it.

Once old reasoning takes more of the context than is still free, all of it goes. New reasoning then gathers until that happens
again, so the turns in between hit the prefix cache. The cuts are derived from the history alone, by replaying that rule.
"""

import json
from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import Any

from dsd_client.chat.history import REASONING, ChatHistory
from dsd_client.chat.prompt_encoder import PromptEncoder
from dsd_client.chat.rendering import Ending
from dsd_client.chat.truncation import fits, truncate
from dsd_client.chat.turns import MESSAGE_TOKENS
from dsd_core.errors import UsageError
from dsd_engine.chat.reasoning_formats import PROBE_ANSWER, PROBE_QUESTION

IMAGE_TOKENS = 512
"""The approximate number of tokens of an image."""


@dataclass(frozen=True, slots=True)
class TokenLimits:
    """The lengths, in tokens, to which a chat is fitted."""

    context: int
    max_prompt: int
    max_new_tokens: int | None = None
    """The completion's limit, if it has one."""
    fills_context: bool = False
    """Whether the prompt may take the completion's reserve; see `truncate`."""


def shorten(history: ChatHistory, limits: TokenLimits) -> ChatHistory:
    """Drop old reasoning, and then old turns if the prompt is too long without any."""
    lean = without_old_reasoning(history, limits)
    shorter = truncate(lean, limits.max_prompt, limits.context, fills_context=limits.fills_context)
    if len(shorter.messages) == len(lean.messages) or lean is history:
        return shorter
    # A model needs its reasoning between tool calls, so the latest turn may use the space that has become free.
    latest_turn = _last_question(shorter) if _keeps_earlier_turns(history) else 0
    return without_old_reasoning(replace(shorter, reasoning_from=latest_turn), limits)


def without_old_reasoning(history: ChatHistory, limits: TokenLimits) -> ChatHistory:
    """Return `history` itself, or a copy with a later `reasoning_from`. A message that is being continued keeps its own."""
    end = len(history.messages) - (history.ending is not Ending.NEW_TURN)
    start = max(history.dropped, history.reasoning_from)
    holders = [index for index in range(start, end) if REASONING in history.messages[index]]
    wanted = min(limits.max_new_tokens or limits.context, limits.context // 2)
    if not holders or fits(replace(history), min(limits.max_prompt, limits.context - wanted)):
        return history
    first = holders[0] if _keeps_earlier_turns(history) else max(holders[0], _last_question(history))
    if first > holders[-1]:
        return history
    lean = replace(history, reasoning_from=_latest_cut(history, first, end, limits.context))
    if not fits(lean, limits.max_prompt):
        return replace(history, reasoning_from=end)
    return lean if lean.reasoning_from > history.reasoning_from else history


def _latest_cut(history: ChatHistory, first: int, end: int, context: int) -> int:
    """Return the index before which the rule has dropped all reasoning, counting that of the messages [first, end).

    Each message is counted by itself, so that later ones cannot change an earlier cut.
    """
    encoder = PromptEncoder(history.target, history.token_cache)

    def tokens_of(text: str) -> int:
        return len(encoder.encode(text)) if text else 0

    tools = json.dumps(list(history.tools), ensure_ascii=False) if history.tools else ""
    free = context - tokens_of(history.system or "") - tokens_of(tools)
    cut, reasoning = history.reasoning_from, 0
    for index in range(history.dropped, end):
        message = history.messages[index]
        free -= MESSAGE_TOKENS + tokens_of(_text_of(message)) + IMAGE_TOKENS * len(message.get("images", ()))
        reasoning += tokens_of(message.get(REASONING, "")) if index >= first else 0
        ends_a_request = index + 1 == end or history.messages[index + 1]["role"] == "assistant"
        if ends_a_request and reasoning > max(0, free - reasoning):
            cut, reasoning = index + 1, 0
        if free <= 0:
            return end
    return cut


def _text_of(message: Mapping[str, Any]) -> str:
    calls = [json.dumps(call["function"], ensure_ascii=False) for call in message.get("tool_calls", ())]
    return "".join([message["content"], *calls])


def _last_question(history: ChatHistory) -> int:
    return max((index for index, message in enumerate(history.messages) if message["role"] == "user"), default=0)


def _keeps_earlier_turns(history: ChatHistory) -> bool:
    """Test whether the template, with these tools and variables, keeps reasoning from before the last question."""
    messages = [dict(message) for message in (PROBE_QUESTION, PROBE_ANSWER, PROBE_QUESTION)]
    probe = ChatHistory(history.target, None, messages, history.tools, history.variables, token_cache=history.token_cache)
    try:
        return probe.whole_prompt() != replace(probe, reasoning_from=len(messages)).whole_prompt()
    except UsageError:
        return True
