"""Turns a stored chat into the messages of a chat completion."""

from dataclasses import replace
from typing import Any

from dsd_client.chat_store.messages import LoadAttachment, in_openai_format, messages_of
from dsd_client.chat_store.records import Chat, Output, Turn
from dsd_client.processing.images.files import MAX_IMAGES

MAX_IMAGE_BYTES = 32 << 20
"""The most bytes of images that one answer holds in memory. The page scales an image down to about 1 MiB."""

Json = dict[str, Any]


def request_messages(chat: Chat, load: LoadAttachment, *, is_continued: bool = False) -> list[Json]:
    """Return the messages that precede the answer of a chat's last turn, and with `is_continued` also its beginning.

    Of the reasoning that is sent, the model's template decides what it keeps.
    """
    header, cut = chat.header, chat.cut
    *earlier, last = chat.path
    turns = [_without_reasoning(turn) if index < cut.first_reasoning else turn for index, turn in enumerate(earlier)]
    turns = [turn for turn in turns[cut.first_turn :] if not turn.is_left_out]
    files = _load_files([*turns, last], load)
    messages: list[Json] = [{"role": "system", "content": header.system}] if header.system else []
    for turn in turns:
        messages += messages_of(turn, files.get)
    messages += messages_of(last, files.get)[: 2 if is_continued else 1]
    return [in_openai_format(message) for message in messages]


def _without_reasoning(turn: Turn) -> Turn:
    answer = turn.answer
    if not answer.reasoning.text:
        return turn
    # The turn keeps its place and its reply, even if that was all reasoning and has failed.
    return replace(turn, answer=replace(answer, reasoning=Output(), finish="stop", error=None))


def _load_files(turns: list[Turn], load: LoadAttachment) -> dict[str, bytes | None]:
    """Return the content of all documents, and of the latest images that fit in a request, by key."""
    attachments = [attachment for turn in turns for attachment in turn.attachments]
    files = {each.key: load(each.key) for each in attachments if each.kind == "document"}
    image_bytes = 0
    for image in reversed([each for each in attachments if each.kind == "image"][-MAX_IMAGES:]):
        content = load(image.key)
        image_bytes += len(content or b"")
        if image_bytes > MAX_IMAGE_BYTES:
            break
        files[image.key] = content
    return files
