"""Finds the image in a content part. Clients send the parts of one API to another, so all known shapes are read everywhere."""

from collections.abc import Iterator, Mapping
from typing import Any

from dsd_client.processing.images.files import is_inline_image

IMAGE_WORDS = frozenset({"image", "screenshot"})
"""The words in the `type` of a part that is an image, such as `input_image`."""
URL_FIELDS = ("image_url", "url")
DATA_FIELDS = ("data", "base64", "b64_json", "bytes", "file_data", "image")
"""The fields that may hold bare base64, in the parts of Anthropic, MCP, LangChain, Bedrock, OpenAI and the AI SDK."""
NESTING_FIELDS = ("image_url", "source", "file", "image", "inline_data", "inlineData")
MAX_NESTING = 2


def image_in(part: Mapping[str, Any]) -> str | None:
    """Return a part's image as `file_bytes` takes it, "" if it has only an id, or None if the part is no image.

    A part of another type, such as a file, counts if its content is an image.
    """
    contents = list(_contents(part, MAX_NESTING))
    if inline := next((content for _, content in contents if is_inline_image(content)), None):
        return inline
    if IMAGE_WORDS.isdisjoint(str(part.get("type")).split("_")):
        return None
    field, content = contents[0] if contents else ("url", "")
    return content if field in URL_FIELDS or ":" in content[:8] else f"data:;base64,{content}"


def _contents(part: Mapping[str, Any], nesting: int) -> Iterator[tuple[str, str]]:
    """Yield the name and the value of each field that may hold a file."""
    for field in (*URL_FIELDS, *DATA_FIELDS):
        if isinstance(value := part.get(field), str):
            yield field, value
    for field in NESTING_FIELDS if nesting else ():
        if isinstance(inner := part.get(field), Mapping):
            yield from _contents(inner, nesting - 1)


def with_image_parts(message: Any) -> Any:
    """Return an unvalidated message with the entries of its `images`, as Ollama's API has them, before its content."""
    if not isinstance(message, dict) or not (images := message.get("images")):
        return message
    content = message.get("content") or []
    if not isinstance(content, str | list):
        return message
    given = images if isinstance(images, list) else [images]
    parts = [{**image, "type": "image"} if isinstance(image, dict) else {"type": "image", "data": image} for image in given]
    texts = [{"type": "text", "text": content}] if isinstance(content, str) else content
    return {**message, "content": [*parts, *texts], "images": None}
