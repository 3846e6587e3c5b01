"""The version of a chat that is shown, as a Markdown or JSON file."""

import json
import re

from markdown_it import MarkdownIt

from dsd_client.chat_store.messages import LoadAttachment, in_openai_format, messages_of
from dsd_client.chat_store.records import Attachment, Chat

_MARKUP = re.compile(r"[\\`*_\[\]<>&#|~$!]")


def as_markdown(chat: Chat) -> str:
    """Return a chat for reading. Answers are Markdown already. Whatever a person has typed or named is shown as it is."""
    sections = [f"# {_escaped(chat.header.title)}"]
    if chat.header.system:
        sections += ["**system**", _fenced(chat.header.system)]
    for turn in chat.path:
        sections += ["**user**", *(f"*{_escaped(_label(attachment))}*" for attachment in turn.attachments)]
        if turn.prompt:
            sections.append(_fenced(turn.prompt))
        if reasoning := turn.answer.reasoning.text.strip():
            sections += ["**reasoning**", _fenced(reasoning)]
        if content := turn.answer.content.text.strip():
            sections += ["**assistant**", _with_closed_fence(content)]
    return "\n\n".join(sections) + "\n"


def as_json(chat: Chat, load: LoadAttachment) -> str:
    """Return a chat's `title`, `model` and `messages`. These are in OpenAI's format, and include the attachments."""
    messages = [{"role": "system", "content": chat.header.system}] if chat.header.system else []
    messages += [in_openai_format(message) for turn in chat.path for message in messages_of(turn, load)]
    exported = {"title": chat.header.title, "model": chat.header.model, "messages": messages}
    return json.dumps(exported, ensure_ascii=False, indent=2) + "\n"


def _label(attachment: Attachment) -> str:
    return "An image" if attachment.kind == "image" else f"File: {attachment.name}"


def _escaped(text: str) -> str:
    """Return `text` as one line of Markdown without any markup."""
    return _MARKUP.sub(r"\\\g<0>", " ".join(text.split()))


def _fenced(text: str) -> str:
    """Return `text` as a code block that nothing in it can close."""
    fence = "`" * max([3, *(len(run) + 1 for run in re.findall("`+", text))])
    return f"{fence}text\n{text}\n{fence}"


def _with_closed_fence(markdown: str) -> str:
    """Close the code block in which an answer was cut. Otherwise the next message's fence would, and free its text."""
    last = MarkdownIt().parse(f"{markdown}\n\nend")[-1]
    return f"{markdown}\n{last.markup}" if last.type == "fence" else markdown
