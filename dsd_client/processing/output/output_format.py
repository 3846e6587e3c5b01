"""The format of a chat completion: optional reasoning, followed by content and tool calls."""

import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import lru_cache
from typing import Any

from dsd_client.processing.detokenizer import special_ids
from dsd_client.processing.reasoning_effort import has_switch
from dsd_engine.chat.reasoning_formats import GPT_OSS_REASONING, INKLING_REASONING, ReasoningTags, detect_reasoning_tags
from dsd_engine.chat.tool_formats import NAMESPACE, CallFormat

TAG = re.compile(rf"{re.escape(NAMESPACE)}|｜DSML｜|<(?!/?｜DSML｜)[^<>\s]+>|\[/?[A-Z_]+\]")
"""Matches a tag that may be a single token. In DeepSeek's DSML tags, only the namespace is a token."""
CHARACTERS_PER_TOKEN = 4
"""The characters per token of a budget if the closing tag has several tokens, since a grammar then counts only characters."""


@dataclass(frozen=True, slots=True)
class ReasoningBudget:
    """The most tokens of reasoning, after which the closing tag is forced."""

    tokens: int
    markup: frozenset[int]
    """The ids of the tokens that reasoning cannot contain: special tokens, end tokens and `tags`."""
    tags: Mapping[str, int] = field(compare=False)
    """The ids of the format's tags that are tokens of any kind."""
    partial: Mapping[int, Sequence[int]] = field(default_factory=dict, compare=False, repr=False)
    """The vocabulary's `partial_tokens`, with which reasoning finishes its last character beyond the budget."""

    def is_spent(self, tokens: int, characters: int) -> bool:
        """Test whether reasoning of this length, with its tags, may have met the budget."""
        return tokens >= self.tokens or characters >= self.tokens * CHARACTERS_PER_TOKEN


@dataclass(frozen=True, slots=True)
class OutputFormat:
    """The tags that delimit reasoning, content and tool calls in one completion."""

    thoughts: ReasoningTags | None = None
    is_thinking: bool = False
    """Whether the prompt already ends with the opening reasoning tag."""
    text: str = ""
    """The tag that precedes the content, such as gpt-oss's final channel header."""
    calls: CallFormat | None = None
    """The tool call format, or None if no tool may be called."""
    is_closed: bool = False
    """Whether the prompt already ends with the closing reasoning tag. Some models write another, empty block nevertheless."""
    call_ends_reasoning: bool = True
    """Whether the tag of a call ends open reasoning."""
    budget: ReasoningBudget | None = None
    token_ids: Mapping[str, int] = field(default_factory=dict, compare=False, repr=False)
    """The model's `tag_ids`. Where a tag is a token, its spelling in other tokens is only text."""
    continues_reasoning: bool = False
    """Whether the prompt ends within the text of the caller's own reasoning."""
    continues_content: bool = False
    """Whether the prompt ends within a message of content, after which further messages may come."""
    is_json: bool = False
    """Whether a schema constrains the content, which may then spell any tag within its strings."""
    has_switch: bool = field(default=False, compare=False)
    """Whether the model has been trained to answer without reasoning."""

    @property
    def is_harmony(self) -> bool:
        """Whether the completion is a series of gpt-oss's messages, whose headers have a channel and may have a recipient."""
        return self.thoughts == GPT_OSS_REASONING

    @property
    def text_closes(self) -> str:
        """The tag that follows the content, or ""."""
        return self.thoughts.content_closes if self.thoughts else ""

    @property
    def tags(self) -> frozenset[str]:
        """The tags within all delimiters that may be single tokens."""
        texts = [self.text, self.text_closes, *((self.thoughts.opens, self.thoughts.closes) if self.thoughts else ())]
        texts += self.calls.tags if self.calls else ()
        return frozenset(TAG.findall(" ".join([*texts, "<|constrain|>"] if self.is_harmony else texts)))

    @property
    def early_call_tag(self) -> str:
        """The tag with which a call ends open reasoning, or "" if none does."""
        return self.calls.tag if self.calls and self.call_ends_reasoning else ""

    @property
    def is_plain(self) -> bool:
        """Whether the completion is all content, with no reasoning and no tool calls."""
        return self.thoughts is None and self.calls is None

    @property
    def content_headers(self) -> tuple[str, ...]:
        """The headers that may precede the content: `text`, or only its last tag, since Muse may name no recipient."""
        if self.thoughts and self.thoughts.closes_alone:
            return (self.thoughts.closes,)
        return (self.text, *TAG.findall(self.text)[-1:]) if self.text else ()

    def after(self, prompt: str) -> "OutputFormat":
        """Return the format of a completion of `prompt`, which may already have opened or closed the reasoning."""
        if self.thoughts is None:
            return self
        if self.text_closes and prompt.endswith(self.text):
            return self.within_content()
        if not self.thoughts.starts_message and prompt.rstrip().endswith(self.thoughts.closes):
            return replace(self, is_closed=True)
        return replace(self, is_thinking=prompt.rstrip().endswith(self.thoughts.opens.rstrip()))

    def within_content(self) -> "OutputFormat":
        """Return the format of a completion whose prompt has opened the content. In most formats, no tag ends that."""
        if self.text_closes:
            return replace(self, text="", is_closed=True)
        if self.thoughts == INKLING_REASONING:
            return replace(self, continues_content=True)
        return OutputFormat(token_ids=self.token_ids)

    def marks(self, tokenizer: Any) -> frozenset[int]:
        """Return the ids of the special tokens that delimit the parts of a completion, which detokenization must not skip."""
        return _marks(tokenizer, self)


@lru_cache(maxsize=8)
def detect_reasoning_format(tokenizer: Any) -> OutputFormat:
    """Return the format of a model's completions without tools."""
    thoughts = detect_reasoning_tags(tokenizer)
    if thoughts is None:
        return OutputFormat(token_ids=tag_ids(tokenizer))
    return OutputFormat(thoughts, text=thoughts.content, token_ids=tag_ids(tokenizer), has_switch=has_switch(tokenizer))


@lru_cache(maxsize=32)
def _marks(tokenizer: Any, form: OutputFormat) -> frozenset[int]:
    vocabulary, special = tokenizer.get_vocab(), special_ids(tokenizer) - {tokenizer.eos_token_id}
    return frozenset(vocabulary[tag] for tag in form.tags if vocabulary.get(tag) in special)


@lru_cache(maxsize=8)
def tag_ids(tokenizer: Any) -> Mapping[str, int]:
    """Return the tags that a grammar must name by token id: special tokens, and those in angle brackets. llguidance matches all
    other tokens by their text."""
    special = special_ids(tokenizer).union(getattr(tokenizer, "marks", ()))
    tags = {text: id_ for text, id_ in tokenizer.get_vocab().items() if TAG.fullmatch(text)}
    return {text: id_ for text, id_ in tags.items() if id_ in special or text.startswith("<")}


def tokens_in(text: str, numbers: Mapping[str, int]) -> Sequence[str | int]:
    """Split `text` into literal strings and the ids of the tags that `numbers` lists as tokens."""
    parts, end = list[str | int](), 0
    for tag in TAG.finditer(text):
        if tag.group() in numbers:
            parts += [text[end : tag.start()], numbers[tag.group()]]
            end = tag.end()
    return [part for part in (*parts, text[end:]) if part != ""]
