"""A chat as a Markdown or JSON file."""

import json
import re
from typing import Any

from dsd_client.chat_store.inert_markdown import fenced, inert
from dsd_client.chat_store.messages import LoadAttachment, in_openai_format, messages_of
from dsd_client.chat_store.records import Attachment, Chat, Turn

_MARKUP = re.compile(r"[\\`*_\[\]<>&#|~$!]")


def as_markdown(chat: Chat) -> str:
    """Return the version that is shown. Answers keep their formatting. Whatever a person has typed or named stays text."""
    sections = [f"# {_escaped(chat.header.title)}"]
    if chat.header.system:
        sections += ["**system**", fenced(chat.header.system)]
    for turn in chat.path:
        sections += ["**user**", *(f"*{_escaped(_label(attachment))}*" for attachment in turn.attachments)]
        if turn.prompt:
            sections.append(fenced(turn.prompt))
        if reasoning := turn.answer.reasoning.text.strip():
            sections += ["**reasoning**", fenced(reasoning)]
        if content := turn.answer.content.text.strip():
            sections += ["**assistant**", inert(content)]
    return "\n\n".join(sections) + "\n"


def as_json(chat: Chat, load: LoadAttachment) -> str:
    """Return a chat's `title`, `model`, and the `messages` that are shown, in OpenAI's format and with the attachments.

    The model is that of the last answer, or null if the chat does not say.
    Any `other_versions` each have an `id`, a `parent` and `messages`. The ids of the turns that are shown are then in `path`.
    """
    shown = {turn.id: turn for turn in chat.path}
    messages = [{"role": "system", "content": chat.header.system}] if chat.header.system else []
    messages += [message for turn in shown.values() for message in _messages(turn, load)]
    exported: dict[str, Any] = {"title": chat.header.title, "model": _model(chat), "messages": messages}
    if others := [turn for turn in chat.turns if turn.id not in shown]:
        exported["path"] = list(shown)
        exported["other_versions"] = [
            {"id": each.id, "parent": each.parent, "messages": _messages(each, load)} for each in others
        ]
    return json.dumps(exported, ensure_ascii=False, indent=2) + "\n"


def _model(chat: Chat) -> str | None:
    """The page notes the model with each answer, and the terminal with the chat."""
    recorded = chat.path[-1].answer.stats.get("model") if chat.path else None
    return str(recorded or chat.header.model) or None


def _messages(turn: Turn, load: LoadAttachment) -> list[dict[str, Any]]:
    return [in_openai_format(message) for message in messages_of(turn, load)]


def _label(attachment: Attachment) -> str:
    return "An image" if attachment.kind == "image" else f"File: {attachment.name}"


def _escaped(text: str) -> str:
    """Return `text` as one line of Markdown without any markup."""
    return _MARKUP.sub(r"\\\g<0>", " ".join(text.split()))
