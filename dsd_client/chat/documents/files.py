"""Documents before and after extraction. They travel in messages as base64, and nothing is ever fetched."""

import base64
import binascii
import os
from dataclasses import dataclass, field

from dsd_client.processing.images.files import DROPPED, MAX_IMAGE_BYTES, MAX_URL_HEADER, OVERSIZED
from dsd_core.errors import UsageError

MAX_DOCUMENT_BYTES = MAX_IMAGE_BYTES
"""The largest file, in bytes. The gateway cuts all media at one size, before it knows their kind."""
MAX_CHARACTERS = 2_000_000
"""The most text in one file. That is half a million tokens, more than a swarm's context holds."""
MAX_NAME_CHARACTERS = 200
UNNAMED = "document"
PIECE_CHARACTERS = 1 << 17
"""The base64 that is decoded in one call, which holds the GIL for under a millisecond."""
PDF_TYPE = "application/pdf"

_FROM_URL_SAFE = bytes.maketrans(b"-_", b"+/")


class InvalidDocument(UsageError):
    """An attached file is damaged, too large, encrypted, without text, or in an unsupported format."""


@dataclass(frozen=True, slots=True)
class Document:
    """The text of a file. Like any text of a user, it is quoted before it reaches a chat template."""

    name: str
    text: str = field(repr=False)
    pages: int | None = None
    """The number of pages of a PDF, or None for a text file."""
    warnings: tuple[str, ...] = ()
    """Sentences for the user about what was not read. The text has notes on the same for the model."""

    @property
    def shown(self) -> str:
        """The text that stands for the file in a message."""
        return f"[File: {self.name}]\n{self.text}\n[End of file]"

    @property
    def named_warnings(self) -> list[str]:
        return [f"{self.name}: {warning}" for warning in self.warnings]


@dataclass(frozen=True, slots=True)
class InlineFile:
    """A file as a content part holds it."""

    name: str
    data: str = field(repr=False)
    """A `data:` URL, or bare base64."""
    media_type: str = ""
    """The type that the sender claims, in lower case, or "" if it names none."""

    @classmethod
    def of(cls, name: str, data: str, media_type: str = "") -> "InlineFile":
        """Clean a sender's fields. The type in a `data:` URL goes before `media_type`."""
        in_url = _url_header(data).removeprefix("data:")
        return cls(clean_name(name), data, (in_url or media_type[:MAX_URL_HEADER]).partition(";")[0].lower())

    def decode(self) -> bytes:
        """Return the file's content. Raises InvalidDocument. It takes 0.1 s for the largest file, so run it in a thread."""
        if self.data.endswith(OVERSIZED):
            require_size(MAX_DOCUMENT_BYTES + 1)
        if self.data.endswith(DROPPED):
            raise InvalidDocument("it was dropped to make room for later files", "send fewer files")
        header = _url_header(self.data)
        try:
            if header and not header.endswith(";base64,"):
                raise ValueError("the URL has another encoding")
            return _decode_base64(self.data, len(header))
        except (binascii.Error, ValueError):
            remedy = "send the file's content, since URLs and paths are never opened"
            raise InvalidDocument("its data is not valid base64", remedy) from None


def clean_name(name: str) -> str:
    """Return a file's name as one short line, without control characters or lone surrogates."""
    line = " ".join(name[:MAX_NAME_CHARACTERS].split())
    return "".join(filter(str.isprintable, line)).strip() or UNNAMED


def read_file(path: str) -> bytes:
    """Return the content of a file that the local user has named, up to one byte beyond the limit. Raises InvalidDocument."""
    try:
        with open(path, "rb") as file:
            return file.read(MAX_DOCUMENT_BYTES + 1)
    except OSError as error:
        raise InvalidDocument(f"cannot read {clean_name(os.path.basename(path))}: {error.strerror}", "check the path") from None


def require_size(nbytes: int) -> None:
    if nbytes > MAX_DOCUMENT_BYTES:
        raise InvalidDocument(f"it is larger than {MAX_DOCUMENT_BYTES >> 20} MiB", "attach a part of it")


def too_much_text() -> InvalidDocument:
    return InvalidDocument(f"it has more than {MAX_CHARACTERS:,} characters of text", "attach a part of it")


def _url_header(data: str) -> str:
    """Return the start of a `data:` URL up to and with its comma, in lower case, or "" for any other string."""
    header, comma, _ = data[:MAX_URL_HEADER].partition(",")
    return f"{header.lower()}," if comma and header.isascii() and header.lower().startswith("data:") else ""


def _decode_base64(data: str, start: int) -> bytes:
    """Decode either alphabet from the offset `start` on. Line breaks and padding are optional."""
    pieces, pending, nbytes = list[bytes](), b"", 0
    for offset in range(start, len(data), PIECE_CHARACTERS):
        pending += data[offset : offset + PIECE_CHARACTERS].encode("ascii").translate(_FROM_URL_SAFE, b" \t\r\n")
        whole = len(pending.rstrip(b"=")) // 4 * 4
        pieces.append(base64.b64decode(pending[:whole], validate=True))
        pending = pending[whole : whole + 4]  # Anything beyond is more padding.
        nbytes += len(pieces[-1])
        require_size(nbytes)
    last = pending.rstrip(b"=")
    return b"".join([*pieces, base64.b64decode(last + b"=" * (-len(last) % 4), validate=True)])
