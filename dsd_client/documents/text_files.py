"""Decodes an attached text file, so that its encoding and its line ends make no difference to the prompt."""

from codecs import BOM_UTF32_BE, BOM_UTF32_LE

from dsd_client.documents.files import MAX_CHARACTERS, InvalidDocument, too_much_text
from dsd_core.written_text import describe_fault, detect_encoding

MAX_BYTES_PER_CHARACTER = 4
OFFICE_SIGNATURES = (b"PK\x03\x04", b"\xd0\xcf\x11\xe0")
"""The first bytes of ZIP files, as which office programs save, and of their older format."""


def decode_text(content: bytes) -> str:
    """Return the text of a file in UTF-8, UTF-16 or UTF-32, with LF as line end and none at its end. Raises InvalidDocument."""
    if content.startswith(OFFICE_SIGNATURES):
        raise InvalidDocument("it is an office document or an archive", "export it as a PDF or as text")
    encoding = "utf-32" if content.startswith((BOM_UTF32_LE, BOM_UTF32_BE)) else detect_encoding(content)
    if encoding == "utf-8-sig" and b"\0" in content:
        raise _not_text()
    if len(content) > MAX_BYTES_PER_CHARACTER * MAX_CHARACTERS:
        raise too_much_text()
    try:
        text = content.decode(encoding)
    except UnicodeDecodeError as error:
        if encoding != "utf-8-sig":
            raise _not_text() from None
        # Nothing in a file tells the old code pages apart, and a wrong guess would garble the text unnoticed.
        raise InvalidDocument(f"its {describe_fault(error)}", "save it as UTF-8") from None
    if "\0" in text:
        raise _not_text()
    text = text.replace("\r\n", "\n").replace("\r", "\n").lstrip("\ufeff").rstrip("\n")
    if len(text) > MAX_CHARACTERS:
        raise too_much_text()
    return text


def _not_text() -> InvalidDocument:
    return InvalidDocument("it has binary data, and is neither text nor a PDF", "convert it to one of them")
