"""Continues an assistant's message that ends within its reasoning, which templates would close or write twice."""

import re
from collections.abc import Mapping
from typing import Any

from dsd_client.processing.output.output_format import detect_reasoning_format
from dsd_engine.chat.reasoning_formats import PROBE_ANSWER, ReasoningTags, render_probe_turn


def begun_thought(tokenizer: Any, message: Mapping[str, Any]) -> str | None:
    """Return what follows the opening tag of a message's unfinished reasoning, or None if it has none.

    That is `content` with the opening tag but not the closing one, or `reasoning_content` without any content.
    """
    if (tags := detect_reasoning_format(tokenizer).thoughts) is None:
        return None
    before, opened, thought = str(message["content"]).partition(tags.opens)
    if opened and not before.strip() and tags.closes not in thought:
        return thought
    if message["content"] or not message.get("reasoning_content"):
        return None
    gap = re.search(rf"{re.escape(tags.opens)}(\s*){PROBE_ANSWER['reasoning_content']}", render_probe_turn(tokenizer))
    return f"{gap[1] if gap else ''}{message['reasoning_content']}"


def with_open_reasoning(prompt: str, tags: ReasoningTags) -> str:
    """End a new turn's prompt with the opening tag, in place of any open or empty block that the template has written."""
    for tag in (tags.opens,) if tags.starts_message else (tags.closes, tags.opens):
        before, found, rest = prompt.rpartition(tag.rstrip())
        prompt = before if found and not rest.strip() else prompt
    return prompt + tags.opens
