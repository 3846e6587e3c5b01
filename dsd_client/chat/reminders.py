"""Keeps the reminders that agents insert into a tool loop from erasing reasoning or defeating the prefix cache.

Many templates refuse a system message in mid-chat, or move it to the top. As a user turn it would count as a new question,
before which they drop all reasoning. As part of the tool result that it follows, it does neither.
"""

import re
from collections.abc import Sequence
from functools import lru_cache
from itertools import pairwise
from typing import Any

from dsd_client.chat.normalisation import Message, later_system_as_user
from dsd_core.errors import UsageError
from dsd_engine.chat.template import apply_template
from dsd_engine.chat.tool_formats import PROBE, PROBE_ARGUMENTS, PROBE_TOOL

BUDGET_MARKER = re.compile(r"<(total_tokens|token_budget|budget:token_budget)>[^<>]{0,80}</\1>")
"""A count of the remaining tokens. It changes with every request, and refers to the context of another model."""
OPENS, CLOSES = "<system-reminder>", "</system-reminder>"
"""The tags around a reminder that an agent sends as user text."""


def place_reminders(tokenizer: Any, messages: Sequence[Message]) -> list[Message]:
    """Return the messages without budget markers, and with reminders where the template leaves them in place.

    Probes of the template decide that, not a trial of this request, so that every step of a loop is treated alike.
    """
    placed = _append_to_results(tokenizer, _drop_budget_markers(messages))
    has_later_system = any(before["role"] != "system" == after["role"] for before, after in pairwise(placed))
    return later_system_as_user(placed) if has_later_system and not _takes_system_after_user(tokenizer) else placed


def is_tool_step(messages: Sequence[Message]) -> bool:
    """Test whether a chat ends with a tool's result, apart from reminders, and not with a question."""
    last = next((message for message in reversed(messages) if message["role"] == "tool" or not _is_from_agent(message)), None)
    return last is not None and last["role"] == "tool"


def _drop_budget_markers(messages: Sequence[Message]) -> list[Message]:
    """Remove the budget markers from system messages and reminders, and the messages that hold nothing else."""
    kept = []
    for message in messages:
        pieces = BUDGET_MARKER.split(message["content"])[::2] if _is_from_agent(message) else []
        if len(pieces) < 2:
            kept.append(message)
            continue
        # Old markers pile up, so the white space before each must go too.
        content = "".join([*(piece.rstrip() for piece in pieces[:-1]), pieces[-1]]).strip()
        if content.removeprefix(OPENS).removesuffix(CLOSES).strip():
            kept.append({**message, "content": content})
    return kept or list(messages)


def _append_to_results(tokenizer: Any, messages: Sequence[Message]) -> list[Message]:
    """Append each reminder that follows a tool result to it. A system message stays if the template renders it in place."""
    groups: list[list[Message]] = []
    for message in messages:
        is_reminder = bool(groups) and groups[-1][0]["role"] == "tool" and _is_from_agent(message)
        if is_reminder and not (message["role"] == "system" and _takes_system_after_result(tokenizer)):
            groups[-1].append(message)
        else:
            groups.append([message])
    return [
        {**first, "content": "\n\n".join([first["content"], *map(_tagged, reminders)])} if reminders else first
        for first, *reminders in groups
    ]


def _is_from_agent(message: Message) -> bool:
    """Return whether a message is a system message, or user text of nothing but reminders."""
    if message["role"] != "user":
        return bool(message["role"] == "system" and isinstance(message.get("content"), str))
    *reminders, rest = str(message.get("content")).split(CLOSES)
    return bool(reminders) and not rest.strip() and all(reminder.lstrip().startswith(OPENS) for reminder in reminders)


def _tagged(reminder: Message) -> str:
    """Return a reminder's text in tags, which set it apart from the tool's output."""
    text: str = reminder["content"].strip()
    return text if not text or text.startswith(OPENS) else f"{OPENS}\n{text}\n{CLOSES}"


@lru_cache(maxsize=8)
def _takes_system_after_user(tokenizer: Any) -> bool:
    chat = [("user", "First?"), ("system", "Mind the tide."), ("assistant", "Yes."), ("user", "Second?"), ("system", "Sail.")]
    prompt = _rendered(tokenizer, [{"role": role, "content": text} for role, text in chat])
    return _has_in_order(prompt, [text for _, text in chat])


@lru_cache(maxsize=8)
def _takes_system_after_result(tokenizer: Any) -> bool:
    """Test whether system messages in a tool loop stay in place, and leave the reasoning as it is without them."""
    loop: list[Message] = [{"role": "user", "content": "hello"}]
    for step in (1, 2):  # Some templates take one reminder, and refuse the second.
        call = {"id": f"call0000{step}", "type": "function", "function": {"name": PROBE, "arguments": PROBE_ARGUMENTS}}
        loop += [
            {"role": "assistant", "content": "", "reasoning_content": "Counting again.", "tool_calls": [call]},
            {"role": "tool", "tool_call_id": call["id"], "content": f"Result {step}."},
            {"role": "system", "content": f"Reminder {step}."},
        ]
    prompt = _rendered(tokenizer, loop, [PROBE_TOOL])
    without = _rendered(tokenizer, [message for message in loop if message["role"] != "system"], [PROBE_TOOL])
    keeps_reasoning = prompt.count("Counting again.") == without.count("Counting again.")
    return keeps_reasoning and _has_in_order(prompt, [message["content"] for message in loop])


def _has_in_order(prompt: str, texts: Sequence[str]) -> bool:
    return bool(re.search(".*".join(map(re.escape, filter(None, texts))), prompt, re.DOTALL))


def _rendered(tokenizer: Any, messages: Sequence[Message], tools: Sequence[Message] = ()) -> str:
    """Render a probe with reasoning switched on, or return "" if the template refuses it."""
    try:
        return apply_template(tokenizer, messages, tools, add_generation_prompt=True, enable_thinking=True, thinking=True)
    except UsageError:
        return ""
