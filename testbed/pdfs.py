"""Writes small PDFs, good and bad."""

import base64
import random
import zlib
from collections.abc import Sequence
from typing import Any

LINES_PER_PAGE, WORDS_PER_LINE = 60, 17
WORDS = (
    "the", "a", "of", "and", "to", "in", "swarm", "node", "layer", "token", "draft", "cache", "pipeline", "verifies", "serves",
    "memory", "network", "latency", "request", "machine",
)  # fmt: skip
SCAN = b"q 595 0 0 842 0 0 cm /Picture Do Q "
"""The content of a page that one image covers."""
LOCKED = b"/Encrypt << /Filter /Standard /V 1 /R 2 /P -4 /O <%b> /U <%b> >> /ID [<01> <01>]" % (b"1" * 64, b"2" * 64)
"""The entries of a trailer that make a PDF ask for a password."""


def text_page(text: str) -> bytes:
    """Return the content of a page with these lines in Windows-1252."""
    lines = b"".join(b"<%b> Tj T* " % line.encode("cp1252").hex().encode() for line in text.splitlines())
    return b"BT /Font 10 Tf 12 TL 40 800 Td %bET " % lines


def placed(x: float, y: float, text: str, size: float = 12) -> bytes:
    """Return the content that draws one line at a position in points."""
    return b"BT /Font %g Tf %g %g Td <%b> Tj ET " % (size, x, y, text.encode("cp1252").hex().encode())


def pdf(pages: Sequence[bytes], **options: Any) -> bytes:
    """Return a PDF whose pages have these contents. `options` are those of `compressed_pdf`."""
    return compressed_pdf([zlib.compress(page) for page in pages], **options)


def text_pdf(*texts: str) -> bytes:
    return pdf([text_page(text) for text in texts])


def full_pages(count: int, seed: int = 0, lines: int = LINES_PER_PAGE) -> list[str]:
    """Return the texts of A4 pages that random words fill, about 100 characters a line."""
    chance = random.Random(seed)
    return ["\n".join(" ".join(chance.choices(WORDS, k=WORDS_PER_LINE)) for _ in range(lines)) for _ in range(count)]


def bomb(mebibytes: int) -> bytes:
    """Return a PDF whose one page inflates to this many MiB of spaces."""
    compressor = zlib.compressobj()
    first, other = (compressor.compress(b" " * (1 << 20)) + compressor.flush(zlib.Z_FULL_FLUSH) for _ in range(2))
    return compressed_pdf([first + other * (mebibytes - 1)])


def data_url(content: bytes, media_type: str = "application/pdf") -> str:
    return f"data:{media_type};base64,{base64.b64encode(content).decode()}"


def compressed_pdf(
    pages: Sequence[bytes],
    *,
    trailer: bytes = b"",
    catalog: bytes = b"",
    field: bytes = b"",
    annotations: Sequence[bytes] = (),
    inherited_size: tuple[int, int] | None = None,
) -> bytes:
    """Return a PDF of deflated pages. `trailer`, `catalog` and each of `annotations` are the entries of a dictionary.

    Each page has all annotations, and a form field whose appearance shows `field`, if that is given.
    """
    resources = b"/Resources << /Font << /Font 3 0 R >> /XObject << /Picture 4 0 R >> >>"
    first_annotation, first_page = 7, 7 + len(annotations)
    listed = b" ".join(b"%d 0 R" % number for number in [*([5] if field else []), *range(first_annotation, first_page)])
    form = b"/AcroForm << /Fields [%b] >>" % listed if listed else b""
    size = b"/MediaBox [0 0 %d %d]" % (inherited_size or (595, 842))
    own_size, shared_size = (b"", size) if inherited_size else (size, b"")
    kids = b" ".join(b"%d 0 R" % (first_page + 2 * index) for index in range(len(pages)))
    objects = [
        b"<< /Type /Catalog /Pages 2 0 R %b %b >>" % (form, catalog),
        b"<< /Type /Pages /Kids [%b] /Count %d %b >>" % (kids, len(pages), shared_size),
        b"<< /Type /Font /Subtype /Type1 /BaseFont /Times-Roman /Encoding /WinAnsiEncoding >>",
        _stream(b"/Subtype /Image /Width 1 /Height 1 /ColorSpace /DeviceGray /BitsPerComponent 8", b"\x80"),
        b"<< /Type /Annot /Subtype /Widget /FT /Tx /T (name) /F 4 /Rect [40 700 240 720] /AP << /N 6 0 R >> >>",
        _stream(b"/Subtype /Form /BBox [0 0 200 20] %b" % resources, b"BT /Font 10 Tf 2 5 Td (%b) Tj ET" % field),
        *(b"<< /Type /Annot %b >>" % entries for entries in annotations),
    ]
    for content in pages:
        entries = b"%b /Contents %d 0 R %b /Annots [%b]" % (own_size, len(objects) + 2, resources, listed)
        objects += [b"<< /Type /Page /Parent 2 0 R %b >>" % entries, _stream(b"/Filter /FlateDecode", content)]
    file, table = bytearray(b"%PDF-1.4\n"), bytearray(b"xref\n0 %d\n0000000000 65535 f \n" % (len(objects) + 1))
    for number, body in enumerate(objects, start=1):
        table += b"%010d 00000 n \n" % len(file)
        file += b"%d 0 obj\n%b\nendobj\n" % (number, body)
    end = b"trailer\n<< /Size %d /Root 1 0 R %b >>\nstartxref\n%d\n%%%%EOF\n" % (len(objects) + 1, trailer, len(file))
    return bytes(file + table + end)


def _stream(entries: bytes, content: bytes) -> bytes:
    return b"<< %b /Length %d >>\nstream\n%b\nendstream" % (entries, len(content), content)
