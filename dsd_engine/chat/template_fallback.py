"""Renders the chat templates of transformers' tokenizers in our sandbox.

transformers sets no limit of time, and refuses templates that change their own lists, as Kimi K2's does.
"""

import weakref
from collections.abc import Mapping, Sequence
from typing import Any, TypeVar

from dsd_engine.chat.template_process import OWN_TEMPLATE, TemplateProcess

AnyTokenizer = TypeVar("AnyTokenizer")
TRANSFORMERS_OPTIONS = frozenset({"chat_template", "continue_final_message"})
"""The options that change the text, and that only transformers implements. DSD itself passes neither, and asks for no ids."""


def with_template_fallback(tokenizer: AnyTokenizer, *, is_from_peers: bool = False) -> AnyTokenizer:
    """Change a tokenizer of transformers so that it renders a chat as text in our sandbox, within limits of time and size."""
    process = TemplateProcess() if is_from_peers else TemplateProcess(*OWN_TEMPLATE)
    weakref.finalize(tokenizer, process.close)
    own: Any = weakref.proxy(tokenizer)  # A cycle would keep its process alive.

    def apply_chat_template(conversation: Sequence[Mapping[str, Any]], *, tokenize: bool = True, **options: Any) -> Any:
        if tokenize or not TRANSFORMERS_OPTIONS.isdisjoint(options):
            return own.__class__.apply_chat_template(own, conversation, tokenize=tokenize, **options)
        template = own.get_chat_template(tools=options.get("tools"))
        return process.render(template, conversation, **{**own.special_tokens_map, **options})

    own.apply_chat_template, own.close = apply_chat_template, process.close
    return tokenizer
