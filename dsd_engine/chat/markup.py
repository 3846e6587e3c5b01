"""Tells the tags that are a model's markup from those that are only words of its vocabulary, such as Gemma's `<html>`."""

import re
from collections.abc import Mapping
from typing import Any

from dsd_engine.chat.reasoning_formats import REASONING_TAGS
from dsd_engine.chat.template import template_source
from dsd_engine.chat.tool_formats import TEMPLATES

PLAIN_TAG = re.compile(r"<[^<>|｜\s]+>")
"""Matches a tag that text may contain. One with bars, such as `<|fim_prefix|>`, is a control token even if it is not marked."""
FORMAT_TAGS = " ".join(
    [
        *(tag for form in TEMPLATES.values() for tag in form.tags),
        *(tag for tags in REASONING_TAGS.values() for tag in (tags.opens, tags.closes)),
        *("<tool_response>", "</tool_response>"),
    ]
)
"""The delimiters of all known formats. A model may use one that its template lacks: the generic call format, for example."""


def text_tags(tokenizer: Any) -> frozenset[int]:
    """Return the ids of the added tokens that look like tags, but are not special and belong to no template or format."""
    markup = f"{template_source(tokenizer)} {FORMAT_TAGS}"
    return frozenset(token for token, text in _added(tokenizer).items() if PLAIN_TAG.fullmatch(text) and text not in markup)


def _added(tokenizer: Any) -> Mapping[int, str]:
    """Return the texts of the added tokens that are not special, by id. A GGUF vocabulary lists only the tags among them."""
    special = set(tokenizer.all_special_ids)
    if hasattr(tokenizer, "marks"):
        return {token: tokenizer.decode([token]) for token in tokenizer.marks - special}
    added = getattr(tokenizer, "added_tokens_decoder", {})
    return {token: each.content for token, each in added.items() if not (each.special or token in special)}
