"""Finds the file in a content part. Clients send the parts of one API to another, so all known shapes are read everywhere."""

import re
from collections.abc import Mapping
from typing import Any

from dsd_client.chat.documents.files import InlineFile

FILE_WORDS = frozenset({"file", "document"})
"""The words in the `type` of a part that is a file, such as `input_file`."""
NESTING_FIELDS = ("file", "source")
"""The objects in which OpenAI's Chat Completions and Anthropic's API keep a file's fields."""
DATA_FIELDS = ("file_data", "data", "base64")
URL_FIELDS = ("file_url", "url")
NAME_FIELDS = ("filename", "title", "name")
TYPE_FIELDS = ("media_type", "mime_type", "mediaType", "mimeType")
DATA_URL = re.compile("data:", re.IGNORECASE)


def document_in(part: Mapping[str, Any]) -> InlineFile | None:
    """Return a part's inline file, or None if the part is no file, has only a URL or an id, or holds its text itself."""
    kind = part.get("type")
    if not isinstance(kind, str) or FILE_WORDS.isdisjoint(kind.split("_")) or isinstance(part.get("text"), str):
        return None
    levels = [part, *(inner for field in NESTING_FIELDS if isinstance(inner := part.get(field), Mapping))]
    if any(level.get("type") == "text" or level.get("source_type") == "text" for level in levels):
        return None

    def strings(fields: tuple[str, ...]) -> list[str]:
        return [value for level in levels for field in fields if isinstance(value := level.get(field), str)]

    contents = [*strings(DATA_FIELDS), *filter(DATA_URL.match, strings(URL_FIELDS))]
    if not any(contents):
        return None
    data, name, media_type = (next(filter(None, found), "") for found in (contents, strings(NAME_FIELDS), strings(TYPE_FIELDS)))
    return InlineFile.of(name, data, media_type)
