"""Replaces the files in a chat's messages by their text, before anything is rendered."""

from collections.abc import Callable, Sequence

from dsd_client.chat.documents.extractor import Extractor
from dsd_client.chat.documents.files import MAX_CHARACTERS, InvalidDocument
from dsd_client.chat.messages import InvalidRequest, Message, Part, TextPart, document_of, media_note
from dsd_core.errors import ErrorText

MAX_DOCUMENTS = 256
"""The most files in one request, each of which may start a process."""
MAX_TOTAL_CHARACTERS = 2 * MAX_CHARACTERS
"""The most text in all files of a request, about as much as its body may hold. A small PDF can unpack to much text."""


def has_documents(messages: Sequence[Message]) -> bool:
    return any(message.documents for message in messages)


async def with_document_texts(
    messages: Sequence[Message], extractor: Extractor, caller: str = "", on_text: Callable[[int], None] = lambda length: None
) -> tuple[list[Message], tuple[str, ...]]:
    """Return the messages with a text part for each file, and warnings about all that was not read.

    `on_text` gets the length of each text, and may raise to refuse it. Raises InvalidRequest for an unreadable file that the
    user has just sent. Any other becomes a note with the cause.
    """
    count = sum(len(message.documents) for message in messages)
    if count > MAX_DOCUMENTS:
        raise InvalidRequest(f"the messages have {count} files, and the limit is {MAX_DOCUMENTS}", "messages", "send fewer")
    converted, new_place, characters = list(messages), _new_user_message(messages), 0
    warnings = list[str]()
    for place, message in enumerate(messages):
        if not message.documents or not isinstance(message.content, list):
            continue
        parts: list[Part] = []
        for part in message.content:
            if (file := document_of(part)) is None:
                parts.append(part)
                continue
            try:
                document = await extractor.extract_inline(file, caller)
                text = document.shown
                warnings += document.named_warnings
            except InvalidDocument as error:
                if place == new_place:
                    raise InvalidRequest(ErrorText.of(error), "messages") from None
                text = media_note("a file", is_result=message.is_result, reason=error.cause)
                warnings.append(str(error))
            characters += len(text)
            _require_total(characters)
            on_text(len(text))
            parts.append(TextPart(text=text))
        converted[place] = message.model_copy(update={"content": parts})
    return converted, tuple(dict.fromkeys(warnings))


def _new_user_message(messages: Sequence[Message]) -> int | None:
    """Return the index of the message that the user has just sent and can replace, if there is one.

    A user message after a tool result does not count: Claude Code puts the PDF that its tool has read there.
    """
    newest = None
    for place in reversed(range(len(messages))):
        message = messages[place]
        if message.is_result:
            return None
        if message.role == "assistant" and place < len(messages) - 1:  # A last one is being continued.
            break
        if message.role == "user" and newest is None:
            newest = place
    return newest


def _require_total(characters: int) -> None:
    if characters > MAX_TOTAL_CHARACTERS:
        cause = f"the files have more than {MAX_TOTAL_CHARACTERS:,} characters of text together"
        raise InvalidRequest(cause, "messages", "send fewer")
