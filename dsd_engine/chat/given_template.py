"""A chat template that replaces a model's own. It may come from a peer, so it is always rendered within limits."""

import weakref
from collections.abc import Mapping, Sequence
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any, TypeVar

from dsd_core.errors import DsdError, UsageError
from dsd_core.model_settings import MAX_TEMPLATE_BYTES, read_template
from dsd_core.system.written_text import SAVE_AS_UTF_8, NotText, decode
from dsd_engine.chat.template import apply_template
from dsd_engine.chat.template_file import template_in
from dsd_engine.chat.template_process import TemplateProcess

AnyTokenizer = TypeVar("AnyTokenizer")
QUESTION = "When is high tide?"
MAX_FILE_BYTES = 8 << 20
"""A tokenizer_config.json has the template beside thousands of added tokens."""


def read_template_file(path: Path) -> bytes:
    """Return a user's template in UTF-8. Raises UsageError, with the line if there is one, unless it renders a chat."""
    try:
        with path.expanduser().open("rb") as file:
            stored = file.read(MAX_FILE_BYTES + 1)
    except (OSError, ValueError, RuntimeError) as error:
        reason = error.strerror if isinstance(error, OSError) else "it is no valid path"
        raise UsageError(f"cannot read the chat template {path}: {reason}", "name a Jinja file") from None
    too_long = UsageError(f"{path} has more than {MAX_TEMPLATE_BYTES} bytes, too many for a chat template", "name a Jinja file")
    if len(stored) > MAX_FILE_BYTES:
        raise too_long
    try:
        text = template_in(decode(stored))
        content = text.encode()
    except NotText as error:
        raise UsageError(f"{path} cannot be used: {error}", SAVE_AS_UTF_8) from None
    except ValueError as error:
        raise UsageError(f"{path} cannot be used: {error}", "save the template alone, and name that file") from None
    if len(content) > MAX_TEMPLATE_BYTES:
        raise too_long
    if problem := _problem_of(text):
        raise UsageError(f"{path} cannot be used: {problem}", "correct it, or name another Jinja file")
    return content


def _problem_of(template: str) -> str:
    """Say why a template does not render a short chat, or return "". Those of vision models read only lists of parts."""
    process, problems = TemplateProcess("it"), []
    render = partial(process.render, template, names_line=True, bos_token="", eos_token="")
    tokenizer = SimpleNamespace(chat_template=template, apply_chat_template=render)
    try:
        for content in (QUESTION, [{"type": "text", "text": QUESTION}]) if template else ():
            chat = [{"role": role, "content": content} for role in ("user", "assistant", "user")]
            try:
                if QUESTION in (prompt := apply_template(tokenizer, chat, add_generation_prompt=True)):
                    is_escaped = f"\\n{QUESTION}" in prompt or f"{QUESTION}\\n" in prompt
                    return "the prompt has \\n in place of line breaks, as in a string of JSON or Python" if is_escaped else ""
            except DsdError as error:
                problems.append(error.cause)
    finally:
        process.close()
    return problems[0] if problems else "it leaves the user's message out of the prompt"


def use_template(tokenizer: AnyTokenizer, digest: str) -> AnyTokenizer:
    """Make a tokenizer of any backend render chats with the stored template `digest`, unless that is "". Raises ModelNotFound.

    It is changed in place, since its users tell the backends' tokenizers apart by their attributes.
    """
    if not digest:
        return tokenizer
    template, process = read_template(digest).decode(errors="replace"), TemplateProcess()
    weakref.finalize(tokenizer, process.close)
    own: Any = weakref.proxy(tokenizer)  # A cycle would keep its processes alive.

    def apply_chat_template(conversation: Sequence[Mapping[str, Any]], *, tokenize: bool = False, **options: Any) -> Any:
        text = process.render(template, conversation, **{**own.special_tokens_map, **options})
        return own.encode(text, add_special_tokens=False) if tokenize else text

    def close() -> None:
        process.close()
        getattr(own.__class__, "close", lambda _: None)(own)

    own.chat_template, own.apply_chat_template, own.close = template, apply_chat_template, close
    return tokenizer
