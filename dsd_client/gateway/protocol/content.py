"""Converts the content parts of Anthropic's and the Responses API to those of a chat message, keeping images and files."""

from collections.abc import Iterable

from dsd_client.chat.messages import ForeignPart, ImagePart, OtherPart, TextPart, document_of, has_image, text_of

Content = str | list[TextPart | ImagePart | OtherPart]


def content_of(parts: str | Iterable[TextPart | ForeignPart] | None, *, is_result: bool = False) -> Content:
    """Return a content as `text_of` does, or as a list of parts if it has any image or file."""
    if parts is None or isinstance(parts, str):
        return parts or ""
    given = list(parts)
    if not any(has_image(part) or document_of(part) for part in given):
        return text_of(given, is_result=is_result)
    converted: list[TextPart | ImagePart | OtherPart] = []
    for part in given:
        if isinstance(part, TextPart):
            converted.append(TextPart(text=part.text))
        elif part.image is not None:
            converted.append(ImagePart.of(part.image))
        elif part.document is not None:
            if isinstance(context := getattr(part, "context", None), str):  # Anthropic's remark about a document
                converted.append(TextPart(text=context))
            converted.append(OtherPart.of(part.document))
        elif (text := part.shown(is_result=is_result)) is not None:
            converted.append(TextPart(text=text))
    return converted
