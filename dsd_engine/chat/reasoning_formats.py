"""The tags that model families write around their reasoning, and their detection from a chat template."""

import re
from dataclasses import dataclass, replace
from typing import Any

from dsd_core.errors import DsdError
from dsd_engine.chat.template import INKLING_AUTHOR, apply_template, template_source


@dataclass(frozen=True, slots=True)
class ReasoningTags:
    """The opening and closing tags that a model writes around its reasoning."""

    opens: str
    closes: str
    content: str = ""
    """The header of the content, in formats that write each part of a turn as a message with a header."""
    closes_alone: bool = False
    """Whether a turn without reasoning starts with the closing tag."""
    content_closes: str = ""
    """The tag after the content, in formats that enclose it."""

    @property
    def starts_message(self) -> bool:
        """Whether `closes` ends with the start of the next message, as the prompt of every turn does too."""
        return bool(self.content) and not self.content_closes


GPT_OSS_REASONING = ReasoningTags("<|channel|>analysis<|message|>", "<|end|><|start|>assistant", "<|channel|>final<|message|>")
MUSE_REASONING = ReasoningTags(" to=self<|message|>", "<|eom|><|start|>assistant", " to=user<|message|>")
INKLING_END = "<|end_message|>"
INKLING_REASONING = ReasoningTags("<|content_thinking|>", INKLING_END + INKLING_AUTHOR, "<|content_text|>")
COHERE_REASONING = ReasoningTags("<|START_THINKING|>", "<|END_THINKING|>")
COHERE_CONTENT = {"<|START_RESPONSE|>": "<|END_RESPONSE|>", "<|START_TEXT|>": "<|END_TEXT|>"}
"""The tags around the content of Command R7B and A, and of Cohere2MoE."""
REASONING_TAGS = {
    INKLING_REASONING.opens: INKLING_REASONING,
    "<think:opensource>": ReasoningTags("<think:opensource>", "</think:opensource>"),
    "<mm:think>": ReasoningTags("<mm:think>", "</mm:think>", closes_alone=True),
    "<think>": ReasoningTags("<think>", "</think>"),
    "[THINK]": ReasoningTags("[THINK]", "[/THINK]"),
    "<|channel>": ReasoningTags("<|channel>thought\n", "<channel|>"),
    "<|channel|>": GPT_OSS_REASONING,
    " to=self<|message|>": MUSE_REASONING,
    "<seed:think>": ReasoningTags("<seed:think>", "</seed:think>"),
    COHERE_REASONING.opens: COHERE_REASONING,
    "<|inner_prefix|>": ReasoningTags("<|inner_prefix|>", "<|inner_suffix|>"),
    "</think>": ReasoningTags("<think>", "</think>"),
}
"""The reasoning tags of each model family, keyed by a tag that identifies the family's chat template."""
REASONING_WORDS = re.compile(r"think(ing)?[>|\]_]|[_.'\"]thinking|reasoning(_content|_effort| steps)", re.IGNORECASE)
"""Matches the tags and variables by which a chat template handles reasoning, whatever its format."""

PROBE_QUESTION = {"role": "user", "content": "hello"}
PROBE_ANSWER = {"role": "assistant", "content": "forty shells", "reasoning_content": "count the shells"}


def detect_reasoning_tags(tokenizer: Any) -> ReasoningTags | None:
    """Detect a model's reasoning tags from its chat template, or else from its vocabulary, which may have unused ones."""
    places = template_source(tokenizer), render_probe_turn(tokenizer), tokenizer.get_vocab()  # Hy3's template builds its tags.
    found = next((tags for place in places for tag, tags in REASONING_TAGS.items() if tag in place), None)
    if found is COHERE_REASONING and (opens := next((tag for tag in COHERE_CONTENT if tag in places[0]), "")):
        return replace(COHERE_REASONING, content=opens, content_closes=COHERE_CONTENT[opens])
    return found


def handles_reasoning(template: str) -> bool:
    """Test whether a chat template is that of a reasoning model, in a known format or not."""
    return any(tag in template for tag in REASONING_TAGS) or REASONING_WORDS.search(template) is not None


def render_probe_turn(tokenizer: Any) -> str:
    """Render a question and an answer with reasoning, or return "" if the template rejects them."""
    try:
        return apply_template(tokenizer, [PROBE_QUESTION, PROBE_ANSWER])
    except DsdError:
        return ""
