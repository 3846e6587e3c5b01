"""Finds the reasoning of earlier answers in their content, where some apps keep it."""

from collections.abc import Mapping, Sequence
from typing import Any

from dsd_client.chat.history import REASONING
from dsd_client.chat.output_format import detect_reasoning_format
from dsd_client.chat.rendering import Ending
from dsd_engine.chat.reasoning_formats import REASONING_TAGS, ReasoningTags

APP_TAGS = REASONING_TAGS["<think>"]
"""The tags in which apps store the reasoning of any model."""


def with_inline_reasoning_split(messages: Sequence[dict[str, Any]], tokenizer: Any, ending: Ending) -> list[dict[str, Any]]:
    """Split all earlier answers. To a model without reasoning tags a block is text, and a continued message stays as it is."""
    tags = detect_reasoning_format(tokenizer).thoughts
    if tags is None:
        return list(messages)
    earlier = len(messages) - (ending is Ending.CONTINUED)
    return [*(split_inline_reasoning(message, tags) for message in messages[:earlier]), *messages[earlier:]]


def split_inline_reasoning(message: Mapping[str, Any], own_tags: ReasoningTags) -> dict[str, Any]:
    """Return a template's message with a closed block at the start of an assistant's content moved to its reasoning."""
    if message["role"] != "assistant":
        return dict(message)
    for tags in (own_tags, APP_TAGS):
        opens, content = tags.opens.strip(), message["content"].lstrip()
        if content.startswith(opens) and tags.closes in content:
            thought, _, rest = content.removeprefix(opens).partition(tags.closes)
            content = rest.lstrip("\n").removeprefix(tags.content).removesuffix(tags.content_closes)
            thoughts = dict.fromkeys(filter(None, (message.get(REASONING, "").strip(), thought.strip())))
            return {**message, "content": content, **({REASONING: "\n".join(thoughts)} if thoughts else {})}
    return dict(message)
