"""Converts the content parts of Anthropic's and the Responses API to those of a chat message, keeping the images."""

from collections.abc import Iterable

from dsd_client.chat.messages import ForeignPart, ImagePart, TextPart, text_of

Content = str | list[TextPart | ImagePart]


def content_of(parts: str | Iterable[TextPart | ForeignPart] | None, *, is_result: bool = False) -> Content:
    """Return a content as `text_of` does, or as a list of texts and images if it has any image."""
    if parts is None or isinstance(parts, str):
        return parts or ""
    given = [(part, part.image if isinstance(part, ForeignPart) else None) for part in parts]
    if all(url is None for _, url in given):
        return text_of((part for part, _ in given), is_result=is_result)
    converted: list[TextPart | ImagePart] = []
    for part, url in given:
        if url is not None:
            converted.append(ImagePart.of(url))
        elif (text := part.shown(is_result=is_result) if isinstance(part, ForeignPart) else part.text) is not None:
            converted.append(TextPart(text=text))
    return converted
