"""Decodes an attached text file, so that its encoding and its line ends make no difference to the prompt."""

from dsd_client.documents.files import MAX_CHARACTERS, InvalidDocument, too_much_text
from dsd_core.system.written_text import SAVE_AS_UTF_8, NotText, decode

MAX_BYTES_PER_CHARACTER = 4
OFFICE_SIGNATURES = (b"PK\x03\x04", b"\xd0\xcf\x11\xe0")
"""The first bytes of ZIP files, as which office programs save, and of their older format."""


def decode_text(content: bytes) -> str:
    """Return the text of a file in UTF-8, UTF-16 or UTF-32, with LF as line end and none at its end. Raises InvalidDocument."""
    if content.startswith(OFFICE_SIGNATURES):
        raise InvalidDocument("it is an office document or an archive", "export it as a PDF or as text")
    if len(content) > MAX_BYTES_PER_CHARACTER * MAX_CHARACTERS:
        raise too_much_text()
    try:
        text = decode(content).rstrip("\n")
    except NotText as error:
        raise InvalidDocument(str(error), SAVE_AS_UTF_8, "as a PDF") from None
    if len(text) > MAX_CHARACTERS:
        raise too_much_text()
    return text
