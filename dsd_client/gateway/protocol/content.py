"""Converts the content parts of Anthropic's and the Responses API to those of a chat message, keeping the images."""

from collections.abc import Iterable

from dsd_client.chat.messages import ForeignPart, ImagePart, TextPart, text_of

Content = str | list[TextPart | ImagePart]


class MediaPart(ForeignPart):
    """A content part that may hold an image."""

    @property
    def image(self) -> str | None:
        """The image's URL, "" if it is given in another way, such as by a file id, or None if the part is no image."""
        return None


def content_of(parts: str | Iterable[TextPart | MediaPart] | None, *, is_result: bool = False) -> Content:
    """Return a content as `text_of` does, or as a list of texts and images if it has any image."""
    if parts is None or isinstance(parts, str):
        return parts or ""
    given = [(part, part.image if isinstance(part, MediaPart) else None) for part in parts]
    if all(url is None for _, url in given):
        return text_of((part for part, _ in given), is_result=is_result)
    converted: list[TextPart | ImagePart] = []
    for part, url in given:
        if url is not None:
            converted.append(ImagePart.of(url))
        elif (text := part.shown(is_result=is_result) if isinstance(part, MediaPart) else part.text) is not None:
            converted.append(TextPart(text=text))
    return converted
