"""Converts between stored turns and the messages of `ChatHistory`, which `talks` files have too.

Such a message is in OpenAI's format. A user's may also have `images`, each a data `url` and its offset `at` in the content. Its
content starts with the text of any `documents`, each of which has a `name` and the offset `end` after its text, and may have
the `pages` and `warnings` of an `Attachment`.
"""

import base64
from collections.abc import Callable, Mapping
from typing import Any

from dsd_client.chat_store.records import Answer, Attachment, Output, Turn, new_id
from dsd_client.processing.images.files import file_bytes

LoadAttachment = Callable[[str], bytes | None]
"""Returns the content of a chat's attachment by its key, or None if that is lost."""

REASONING = "reasoning_content"
LOST_IMAGE = "[This message had an image, which is no longer shown.]"
LOST_DOCUMENT = "[This message had a file, which is no longer shown.]"


def messages_of(turn: Turn, load: LoadAttachment) -> list[dict[str, Any]]:
    """Return a turn's user message, and its answer if that has begun or ended."""
    answer = turn.answer
    reasoning = {REASONING: answer.reasoning.text} if answer.reasoning.text else {}
    reply = {"role": "assistant", "content": answer.content.text, **reasoning}
    has_reply = answer.has_output or answer.finish == "stop"
    return [_user_message(turn, load), reply] if has_reply else [_user_message(turn, load)]


def turn_of(message: Mapping[str, Any], parent: str | None) -> tuple[Turn, dict[str, bytes]]:
    """Return a new turn without an answer for a user's message, and its attachments by key. Raises InvalidImage."""
    attachments: list[Attachment] = []
    files: dict[str, bytes] = {}
    for image in message.get("images", ()):
        media_type = image["url"].partition(";")[0].removeprefix("data:")
        attachments.append(Attachment(new_id(), "image", media_type=media_type, at=image["at"]))
        files[attachments[-1].key] = file_bytes(image["url"])
    start = 0
    for document in message.get("documents", ()):
        pages, warnings = document.get("pages"), tuple(document.get("warnings", ()))
        attachments.append(Attachment(new_id(), "document", document["name"], pages=pages, warnings=warnings))
        files[attachments[-1].key] = message["content"][start : document["end"]].removesuffix("\n").encode()
        start = document["end"]
    return Turn(new_id(), parent, message["content"][start:], tuple(attachments)), files


def answer_of(message: Mapping[str, Any], finish: str) -> Answer:
    """Return an assistant's message as an answer."""
    return Answer(Output(message["content"]), Output(message.get(REASONING, "")), finish)


def in_openai_format(message: Mapping[str, Any]) -> dict[str, Any]:
    """Return a message without `documents`, and with its images as content parts."""
    standard = {name: value for name, value in message.items() if name not in ("documents", "images")}
    if "images" not in message:
        return standard
    parts: list[dict[str, Any]] = []
    start = 0
    for image in message["images"]:
        parts.append({"type": "text", "text": message["content"][start : image["at"]]})
        parts.append({"type": "image_url", "image_url": {"url": image["url"]}})
        start = image["at"]
    parts.append({"type": "text", "text": message["content"][start:]})
    return {**standard, "content": [part for part in parts if part.get("text") != ""]}


def _user_message(turn: Turn, load: LoadAttachment) -> dict[str, Any]:
    content = ""
    images: list[dict[str, Any]] = []
    documents: list[dict[str, Any]] = []
    for attachment in turn.attachments:
        file = load(attachment.key)
        if attachment.kind == "document":
            content += f"{LOST_DOCUMENT if file is None else file.decode(errors='replace')}\n"
            documents.append({"name": attachment.name, "end": len(content)})
        elif file is None:
            content += f"{LOST_IMAGE}\n"
        else:
            images.append(
                {"at": attachment.at, "url": f"data:{attachment.media_type};base64,{base64.b64encode(file).decode()}"}
            )
    attached = {name: each for name, each in (("images", images), ("documents", documents)) if each}
    return {"role": "user", "content": content + turn.prompt, **attached}
