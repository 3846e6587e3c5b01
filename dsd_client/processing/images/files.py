"""Image files as they travel in messages: inline, as base64 `data:` URLs. Nothing is ever fetched."""

import base64
import binascii
import os
import re
from pathlib import Path

from dsd_client.processing.message_types import ImagePart
from dsd_core.errors import UsageError
from dsd_core.system.caller_errors import as_usage_error

MAX_IMAGE_BYTES = 20 << 20
"""The largest image file, in bytes. It holds any phone's photo."""
MAX_IMAGES = 16
"""The most images in one prompt."""
MAX_URL_HEADER = 256
"""The most characters of a `data:` URL before its content."""
MEDIA_TYPES = {b"\x89PNG": "image/png", b"\xff\xd8\xff": "image/jpeg", b"GIF8": "image/gif", b"RIFF": "image/webp"}
"""The media types of the supported formats, by the first bytes of a file."""
IMAGE_MAGIC = "iVBORw0KGg|/9j/|_9j_|R0lGOD|UklGR.{6}XRUJQ"
"""A pattern for the same bytes in base64."""
OVERSIZED, DROPPED = " [too large]", " [dropped]"
"""The ends of URLs that the gateway has cut short: for the file's size, and to bound the memory of a long history."""

_INLINE_IMAGE = re.compile(rf"(?i:data:image/)|(?i:data:[^,]*,)?(?:{IMAGE_MAGIC})")
_FROM_URL_SAFE = str.maketrans("-_", "+/", " \t\r\n")


class InvalidImage(UsageError):
    """An image is damaged, too large, in an unsupported format, or not inline."""


def image_part(image: str | os.PathLike[str] | bytes) -> ImagePart:
    """Return a message's content part for an image file, given its path or its bytes. Raises InvalidImage."""
    content = image if isinstance(image, bytes) else _read(image)
    _require_size(len(content))
    media_type = next((name for magic, name in MEDIA_TYPES.items() if content.startswith(magic)), None)
    if media_type is None:
        raise InvalidImage("the file is not a PNG, JPEG, WebP or GIF image", "save it in one of these formats")
    return {"type": "image_url", "image_url": {"url": f"data:{media_type};base64,{base64.b64encode(content).decode()}"}}


def is_inline_image(url: str) -> bool:
    """Return whether a `data:` URL or bare base64 claims to be an image, or starts like one."""
    return _INLINE_IMAGE.match(url, 0, 2 * MAX_URL_HEADER) is not None


def file_bytes(url: str) -> bytes:
    """Return the file in a `data:` URL, whatever media type that claims, or an image in bare base64. Raises InvalidImage."""
    if url.endswith(OVERSIZED):
        _require_size(MAX_IMAGE_BYTES + 1)
    if url.endswith(DROPPED):
        raise InvalidImage("it was dropped to make room for later images", "send it again")
    header, comma, _ = url[:MAX_URL_HEADER].partition(",")
    is_data_url = bool(comma) and header.lower().startswith("data:") and header.lower().endswith(";base64")
    if not is_data_url and (comma or not is_inline_image(url)):
        raise InvalidImage("the image is not inline, and URLs are never fetched", "send it as data:image/png;base64,...")
    encoded = url[len(header) + 1 if is_data_url else 0 :].translate(_FROM_URL_SAFE).rstrip("=")
    _require_size(len(encoded) * 3 // 4)
    try:
        return base64.b64decode(encoded + "=" * (-len(encoded) % 4), validate=True)
    except (binascii.Error, ValueError):
        raise InvalidImage("the image's data is not valid base64", "encode the file again") from None


@as_usage_error("the image is neither a path nor bytes")
def _read(path: str | os.PathLike[str]) -> bytes:
    try:
        with Path(path).expanduser().open("rb") as file:
            return file.read(MAX_IMAGE_BYTES + 1)
    except (OSError, ValueError, RuntimeError) as error:  # The last two are for a null byte and an unknown user.
        reason = getattr(error, "strerror", None) or error
        raise InvalidImage(f"cannot read the image {os.fspath(path)[:200]}: {reason}", "check the path") from None


def _require_size(nbytes: int) -> None:
    if nbytes > MAX_IMAGE_BYTES:
        raise InvalidImage(f"the image file is larger than {MAX_IMAGE_BYTES >> 20} MiB", "scale it down, or save it as JPEG")
