"""Says how much of a model's chat format DSD understands, from the detection that clients use."""

from dataclasses import dataclass
from typing import Any

from dsd_core.errors import DsdError
from dsd_engine.chat.reasoning_formats import (
    PROBE_ANSWER,
    PROBE_QUESTION,
    ReasoningTags,
    detect_reasoning_tags,
    handles_reasoning,
    render_probe_turn,
)
from dsd_engine.chat.template import apply_template, template_source
from dsd_engine.chat.tool_formats import detect_tool_format, renders_tools

GENERIC_CALLS = "tools are described in the system message, and called as JSON in <tool_call>"
MAX_QUOTED_CHARS = 60
"""The most characters of a template's output that a description quotes."""


@dataclass(frozen=True, slots=True)
class FormatSupport:
    """Whether DSD understands one of a model's formats, and one line that says what follows for its users."""

    understood: bool | None
    """None if the model has no such format."""
    detail: str


def chat_support(tokenizer: Any) -> FormatSupport:
    """Test whether a model's template renders a chat, and whether its answers can be split into reasoning and content."""
    source = template_source(tokenizer)
    if not source:
        return FormatSupport(None, "the model has no chat template, so a chat is a plain User:/Assistant: transcript")
    try:
        prompt = apply_template(tokenizer, [PROBE_QUESTION], add_generation_prompt=True)
    except DsdError as error:
        return FormatSupport(False, f"only raw completions work, because {error}")
    tags, turn = detect_reasoning_tags(tokenizer), render_probe_turn(tokenizer)
    _, has_reasoning, after_reasoning = turn.partition(PROBE_ANSWER["reasoning_content"])
    reasons = handles_reasoning(source)
    if (reasons and tags is None) or (has_reasoning and not (tags and tags.closes in after_reasoning)):
        return FormatSupport(False, "its reasoning tags are unknown, so any reasoning stays in the content")
    if turn.startswith(prompt) and (header := _unknown_header(tokenizer, turn.removeprefix(prompt), tags)):
        return FormatSupport(False, f"its answers start with {header[:MAX_QUOTED_CHARS]!r}, which stays in the content")
    return FormatSupport(True, "reasoning is returned apart from the content" if reasons else "the template has no reasoning")


def tool_support(tokenizer: Any) -> FormatSupport:
    """Test whether a model's tool calls are generated and parsed in its own format."""
    if detect_tool_format(tokenizer):
        return FormatSupport(True, "calls are in the model's own format")
    if renders_tools(tokenizer):
        return FormatSupport(False, f"its call format is unknown, so {GENERIC_CALLS}")
    return FormatSupport(None, GENERIC_CALLS)


def _unknown_header(tokenizer: Any, completion: str, tags: ReasoningTags | None) -> str:
    """Return the text before the probe's content that neither the output parser nor detokenization removes."""
    header, has_content, _ = completion.partition(PROBE_ANSWER["content"])
    for known in (PROBE_ANSWER["reasoning_content"], *((tags.opens, tags.closes, tags.content) if tags else ())):
        header = header.replace(known, "")
    if not (has_content and header.strip()):
        return ""
    return str(tokenizer.decode(tokenizer.encode(header, add_special_tokens=False), skip_special_tokens=True)).strip()
