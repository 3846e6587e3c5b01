"""Applies a tokenizer's chat template, or a plain `User:`/`Assistant:` transcript where it has none."""

import json
from collections.abc import Mapping, Sequence
from datetime import date
from typing import Any

from dsd_core.errors import DsdError, UsageError

USER, ASSISTANT = "User", "Assistant"
INKLING_AUTHOR = "<|message_model|>"
"""The tag that starts each of Inkling's messages."""
NO_TEMPLATE = (
    "%s has no chat template, so a chat is a plain User:/Assistant: transcript; "
    "give one with --chat-template FILE of `dsd use`, `dsd up` or `dsd-node start`"
)
"""The warning of nodes and gateways, for a model's name."""


def template_source(tokenizer: Any) -> str:
    """Return the text of the chat template, of all of them where there are several, or "" without one."""
    template = getattr(tokenizer, "chat_template", None)
    return "\n".join(template.values()) if isinstance(template, Mapping) else template or ""


def apply_template(
    tokenizer: Any, messages: Sequence[Mapping[str, Any]], tools: Sequence[Mapping[str, Any]] = (), /, **variables: Any
) -> str:
    """Render the messages as they are. Raises UsageError if the template refuses them."""
    source = template_source(tokenizer)
    if not source:
        turns = [_plain_turn(message["role"], message["content"]) for message in messages]
        return "\n".join([*turns, f"{ASSISTANT}:"] if variables.get("add_generation_prompt") else turns)
    if tools:
        variables["tools"] = list(tools)
    if " functools[" in source:  # FireFunction fails without these two variables.
        variables.setdefault("functions", json.dumps(list(tools), ensure_ascii=False, indent=2) if tools else "")
        variables.setdefault("datetime", date.today().strftime("%b %d %Y"))
    if "<mm:think>" in source and "enable_thinking" in variables:  # MiniMax M3 has its own switch.
        variables.setdefault("thinking_mode", "enabled" if variables["enable_thinking"] else "disabled")
    if effort := variables.get("reasoning_effort"):
        for name, value in (("reasoning_strength", effort), ("low_effort", effort == "low")):  # Muse, Nemotron 3
            if name in source:
                variables.setdefault(name, value)
    # Templates read reasoning under either name.
    named = [{**each, "thinking": each["reasoning_content"]} if each.get("reasoning_content") else each for each in messages]
    try:
        text = _rendered(tokenizer, named, variables)
    except UsageError as error:
        if "tools" in variables or "'NoneType' object is not iterable" not in str(error):
            raise
        text = _rendered(tokenizer, named, {**variables, "tools": []})  # Hermes' templates loop over the tools unguarded.
    if INKLING_AUTHOR in source and variables.get("add_generation_prompt"):  # Inkling 2 leaves this certain token to the model.
        return text.removesuffix(INKLING_AUTHOR) + INKLING_AUTHOR
    return text


def _rendered(tokenizer: Any, messages: Sequence[Mapping[str, Any]], variables: Mapping[str, Any]) -> str:
    try:
        return str(tokenizer.apply_chat_template(messages, tokenize=False, **variables))
    except DsdError:
        raise
    except Exception as error:  # Foreign code may raise anything.
        reason = " ".join(str(error).split())
        raise UsageError(f"the model's chat template does not allow these messages: {reason}") from None


def _plain_turn(role: str, content: str) -> str:
    """Format one turn. A completion keeps its leading space, so that the next prompt extends its tokens."""
    match role:
        case "user":
            return f"{USER}: {content.strip()}"
        case "assistant":
            return f"{ASSISTANT}:{content}"
        case _:
            return content
