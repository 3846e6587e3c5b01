"""Takes the base64 media out of a large JSON body while it arrives, and drops those that no prompt would show.

Clients resend every image of a conversation. Here each kept one is held once, and the JSON parser sees only the text.
"""

import json
import re
import secrets
from collections import deque
from typing import Any

from dsd_client.processing.images.files import DROPPED, IMAGE_MAGIC, MAX_IMAGE_BYTES, MAX_IMAGES, OVERSIZED, is_inline_image

MEDIA_START = re.compile(
    rb'(?:"(?:data|url|image_url|image|file_data|result|base64|b64_json|bytes)" ?: ?"(?=(?:data:[^",]{0,200},)?[\w+/\\-]{256})'
    rb'|[\[,]\s{0,64}"(?=(?:data:[^",]{0,200},)?(?:%b)[\w+/\\-]{256}))' % IMAGE_MAGIC.replace("/", r"\\?/").encode()
)
"""The JSON before a string that holds a file in base64: a member's name, or the start of an array's item."""
BASE64_FLAGS = bytes(bool(re.match(rb"[\w+/\\-]", bytes([byte]))) for byte in range(256))
BASE64_RUN = b"\1" * 256
"""The bytes after every MEDIA_START, translated by BASE64_FLAGS. They are found twenty times as fast as the pattern."""
MAX_START_BYTES = 640
"""A bound on the bytes that MEDIA_START reads."""
MAX_MEDIUM_BYTES = MAX_IMAGE_BYTES * 3 // 2
"""The longest string that is kept: the largest image in base64, with line breaks and escaped slashes."""
ALWAYS_KEPT_BYTES = 32 << 20
"""No image is dropped while a request's images are within this size, and likewise for its other media."""
MIN_KEPT_FILES = 8
"""The number of newest media other than images, such as PDFs, that are kept whatever their size."""
HEAD_BYTES = 256
"""The part of a dropped string that stays, and tells its format. It counts as text, which bounds the number of media."""


class MediaExtractor:
    """Splits one JSON body into `text` and media. The text has a placeholder for each medium, which `restore` replaces."""

    def __init__(self) -> None:
        self.text = bytearray()
        self._placeholder = secrets.token_hex(16)
        """The start of all placeholders. It is random, so that no text can contain one."""
        self._media: list[str] = []
        self._images, self._others = _Newest(MAX_IMAGES), _Newest(MIN_KEPT_FILES)
        self._unread = b""
        self._current: bytearray | None = None
        """The part of the medium that has arrived, up to just beyond MAX_MEDIUM_BYTES; None between media."""

    @property
    def text_bytes(self) -> int:
        return len(self.text) + HEAD_BYTES * len(self._media)

    @property
    def media_bytes(self) -> int:
        """The memory that the kept media take."""
        return self._images.nbytes + self._others.nbytes + len(self._current or b"")

    def feed(self, chunk: bytes, *, is_last: bool) -> None:
        data, position, flags = self._unread + chunk, 0, b""
        while True:
            if self._current is not None:
                end = data.find(b'"', position)
                free_bytes = max(0, MAX_MEDIUM_BYTES + 1 - len(self._current))
                self._current += data[position : min(position + free_bytes, len(data) if end < 0 else end)]
                if end < 0:  # If the body ends here, the text is invalid JSON as well.
                    self._unread = b""
                    return
                self._finish(self._current)
                self._current, position = None, end
            flags = flags or data.translate(BASE64_FLAGS)
            run = flags.find(BASE64_RUN, position)
            if run < 0 or (start := MEDIA_START.search(data, max(position, run - MAX_START_BYTES))) is None:
                settled = len(data) if is_last else max(position, len(data) - MAX_START_BYTES)
                self.text += data[position:settled]
                self._unread = data[settled:]
                return
            self.text += data[position : start.end()]
            self._current, position = bytearray(), start.end()

    def restore(self, body: Any) -> None:
        """Put the media back into the parsed text."""
        pending = [body] if self._media else []
        while pending:
            container = pending.pop()
            for key, value in container.items() if isinstance(container, dict) else enumerate(container):
                if isinstance(value, dict | list):
                    pending.append(value)
                elif isinstance(value, str) and value.startswith(self._placeholder):
                    container[key] = self._media[int(value.removeprefix(self._placeholder))]

    def _finish(self, raw: bytearray) -> None:
        if len(raw) > MAX_MEDIUM_BYTES:
            medium = raw[:HEAD_BYTES].decode(errors="replace").replace("\\", "") + OVERSIZED
        else:
            try:
                medium = json.loads(b'"' + raw + b'"')
            except ValueError:  # The quote was an escaped one, so this is text, or the JSON parser will report the error.
                self.text += raw
                return
        self.text += f"{self._placeholder}{len(self._media)}".encode()
        self._media.append(medium)
        newest = self._images if is_inline_image(medium) else self._others
        for index in newest.add(len(self._media) - 1, len(medium)):
            self._media[index] = self._media[index][:HEAD_BYTES] + DROPPED


class _Newest:
    """The media of one kind that are kept: the last `min_count`, and more while they are within ALWAYS_KEPT_BYTES."""

    def __init__(self, min_count: int) -> None:
        self._min_count = min_count
        self._kept = deque[tuple[int, int]]()
        self.nbytes = 0

    def add(self, index: int, nbytes: int) -> list[int]:
        """Add a medium, and return the indices of those to drop."""
        self._kept.append((index, nbytes))
        self.nbytes += nbytes
        dropped = []
        while len(self._kept) > self._min_count and self.nbytes > ALWAYS_KEPT_BYTES:
            oldest, size = self._kept.popleft()
            self.nbytes -= size
            dropped.append(oldest)
        return dropped
