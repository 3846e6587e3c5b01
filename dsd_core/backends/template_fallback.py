"""Renders the chat templates that transformers refuses because they change their own lists, as Kimi K2's does."""

import weakref
from collections.abc import Mapping, Sequence
from typing import Any, TypeVar

from jinja2.exceptions import SecurityError

from dsd_core.backends.llama_cpp.tokenizer.template_process import TemplateProcess

AnyTokenizer = TypeVar("AnyTokenizer")


def with_template_fallback(tokenizer: AnyTokenizer) -> AnyTokenizer:
    """Change a tokenizer of transformers so that it renders a refused chat in our sandbox, within limits of time and size."""
    process = TemplateProcess("the model's chat template")
    weakref.finalize(tokenizer, process.close)
    own: Any = weakref.proxy(tokenizer)  # A cycle would keep its process alive.

    def apply_chat_template(conversation: Sequence[Mapping[str, Any]], *, tokenize: bool = True, **options: Any) -> Any:
        try:
            return own.__class__.apply_chat_template(own, conversation, tokenize=tokenize, **options)
        except SecurityError:
            template = own.get_chat_template(tools=options.get("tools"))
        text = process.render(template, conversation, **{**own.special_tokens_map, **options})
        return own.encode(text, add_special_tokens=False) if tokenize else text

    own.apply_chat_template, own.close = apply_chat_template, process.close
    return tokenizer
