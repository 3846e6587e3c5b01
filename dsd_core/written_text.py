"""Read text files in the encodings that editors and shells produce: UTF-8 or UTF-16, with or without a BOM."""

import json
from codecs import BOM_UTF8, BOM_UTF16_BE, BOM_UTF16_LE
from pathlib import Path


def detect_encoding(beginning: bytes) -> str:
    """Detect a file's encoding from its first bytes. A zero among the first two indicates UTF-16 without a BOM."""
    if beginning.startswith((BOM_UTF16_LE, BOM_UTF16_BE)):
        return "utf-16"
    if beginning[1:2] == b"\0":
        return "utf-16-le"
    return "utf-16-be" if beginning[:1] == b"\0" else "utf-8-sig"


def read_text(path: Path) -> str:
    """Read a UTF-8 or UTF-16 file. Raise OSError if it is unreadable, or UnicodeDecodeError if it is not text."""
    content = path.read_bytes()
    return content.decode(detect_encoding(content))


def normalise_text(content: bytes) -> bytes:
    """Return a file's content in UTF-8, without a BOM, CRLF or final newlines. Bytes that are not UTF-8 stay, as in paths."""
    encoding = detect_encoding(content)
    if encoding.startswith("utf-16"):
        content = content.decode(encoding, errors="replace").encode()
    return content.removeprefix(BOM_UTF8).replace(b"\r\n", b"\n").rstrip(b"\n")


def describe_fault(error: Exception) -> str:
    """Say where and why a text could not be decoded or parsed as JSON. Nothing is quoted, since it may hold a secret."""
    match error:
        case UnicodeDecodeError():
            line = error.object[: error.start].decode(error.encoding, errors="replace").count("\n") + 1
            return f"line {line} is not UTF-8"
        case json.JSONDecodeError():
            before = error.doc[: error.pos].rstrip()
            if before.endswith(",") and error.doc[error.pos : error.pos + 1] in ("}", "]"):  # Python points behind the comma.
                line = before.count("\n") + 1
                return f"it is not valid JSON in line {line}, which has a comma too many"
            return f"it is not valid JSON in line {error.lineno}, column {error.colno}"
        case RecursionError():
            return "it is nested too deeply"
        case _:
            return "it is not valid JSON"
