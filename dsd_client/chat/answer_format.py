"""What an answer of a model consists of: thoughts, then text and calls of tools."""

import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from functools import lru_cache
from typing import Any

from dsd_client.answer_text import special_ids
from dsd_client.chat.call_format import CallFormat
from dsd_client.chat.template import template_source

TAG = re.compile(r"｜DSML｜|<(?!/?｜DSML｜)[^<>\s]+>|\[/?[A-Z_]+\]")
"""The form of a tag that may be a token of its own. Of DeepSeek's DSML tags only the namespace is one."""


@dataclass(frozen=True, slots=True)
class Thoughts:
    """What a model writes around them."""

    opens: str
    closes: str


GPT_OSS_THOUGHTS = Thoughts("<|channel|>analysis<|message|>", "<|end|><|start|>assistant")
KNOWN = {
    "<think>": Thoughts("<think>", "</think>"),
    "[THINK]": Thoughts("[THINK]", "[/THINK]"),
    "<|channel>": Thoughts("<|channel>thought\n", "<channel|>"),
    "<|channel|>": GPT_OSS_THOUGHTS,
    "<seed:think>": Thoughts("<seed:think>", "</seed:think>"),
    "<|START_THINKING|>": Thoughts("<|START_THINKING|>", "<|END_THINKING|>"),
    "<|inner_prefix|>": Thoughts("<|inner_prefix|>", "<|inner_suffix|>"),
}
"""How models mark their thoughts, by a tag that only their template has."""
GPT_OSS_TEXT = "<|channel|>final<|message|>"


@dataclass(frozen=True, slots=True)
class AnswerFormat:
    """Of one answer."""

    thoughts: Thoughts | None = None
    is_thinking: bool = False
    """Whether the prompt has opened the thoughts already."""
    text: str = ""
    """What stands before a text."""
    calls: CallFormat | None = None
    """None where none may come."""

    @property
    def is_plain(self) -> bool:
        """Whether all of it is text."""
        return self.thoughts is None and self.calls is None

    def after(self, prompt: str) -> "AnswerFormat":
        """That of an answer to this prompt."""
        # gpt-oss begins each turn with what ends its thoughts.
        if self.thoughts is None or (not self.text and prompt.rstrip().endswith(self.thoughts.closes)):
            return replace(self, thoughts=None)
        return replace(self, is_thinking=prompt.rstrip().endswith(self.thoughts.opens.rstrip()))

    def marks(self, tokenizer: Any) -> frozenset[int]:
        """Special tokens that say where a part begins and ends. Texts of tokens leave such out."""
        return _marks(tokenizer, self)


@lru_cache(maxsize=8)
def own_thoughts(tokenizer: Any) -> AnswerFormat:
    """Those that the model's template knows, or that have a token of their own."""
    places = template_source(tokenizer), tokenizer.get_vocab()  # A vocabulary may have tags that the model does not use.
    thoughts = next((thoughts for place in places for tag, thoughts in KNOWN.items() if tag in place), None)
    return AnswerFormat(thoughts, text=GPT_OSS_TEXT if thoughts is GPT_OSS_THOUGHTS else "")


@lru_cache(maxsize=32)
def _marks(tokenizer: Any, form: AnswerFormat) -> frozenset[int]:
    texts = [form.text, *((form.thoughts.opens, form.thoughts.closes) if form.thoughts else ())]
    if form.calls:
        texts += form.calls.tags
    parts = tokens_in(" ".join(texts), tokenizer.get_vocab())
    special = special_ids(tokenizer) - {tokenizer.eos_token_id}
    return frozenset(part for part in parts if isinstance(part, int) and part in special)


@lru_cache(maxsize=8)
def tag_ids(tokenizer: Any) -> Mapping[str, int]:
    """Return the tags that a grammar must name by token id: special tokens, and those in angle brackets. llguidance matches all
    other tokens by their text."""
    special = special_ids(tokenizer).union(getattr(tokenizer, "marks", ()))
    tags = {text: id_ for text, id_ in tokenizer.get_vocab().items() if TAG.fullmatch(text)}
    return {text: id_ for text, id_ in tags.items() if id_ in special or text.startswith("<")}


def tokens_in(text: str, numbers: Mapping[str, int]) -> Sequence[str | int]:
    """A text in parts: a tag that is a token as its number."""
    parts, end = list[str | int](), 0
    for tag in TAG.finditer(text):
        if tag.group() in numbers:
            parts += [text[end : tag.start()], numbers[tag.group()]]
            end = tag.end()
    return [part for part in (*parts, text[end:]) if part != ""]
