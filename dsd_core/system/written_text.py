"""Turns a file that a person has saved, or stdin, into text. Every reader of such a file calls `decode`.

UTF-16 and UTF-32 without a BOM are refused for their NULs. UTF-8 at the end of a UTF-16 file is refused if it has Windows' line
ends, and may otherwise be garbled.
"""

import json
import re
from pathlib import Path
from typing import Any

SAVE_AS_UTF_8 = "save it as UTF-8"
ENCODINGS = ("utf_8", "utf_16", "utf_32")
"""The last two need a BOM. Code pages are left out: nothing tells them apart, and a wrong guess garbles a text unnoticed."""
NEVER_IN_TEXT = re.compile("[\0\u0a0d]")
"""U+0A0D is unassigned. It is how UTF-16 reads the CRLF of a line that cmd has appended to a file from PowerShell."""


class NotText(ValueError):
    """Bytes are in no Unicode encoding. The message says why, and its remedy is SAVE_AS_UTF_8."""


def decode(content: bytes, *code_pages: str) -> str:
    """Return the text of UTF-8, UTF-16 or UTF-32, or of one of `code_pages`, without a BOM and with LF. Raises NotText."""
    from charset_normalizer import from_bytes  # Importing it would slow down every command's start.

    match = from_bytes(content, cp_isolation=[*ENCODINGS, *code_pages], preemptive_behaviour=False).best()
    if match is None or NEVER_IN_TEXT.search(text := str(match)):
        raise NotText(_why_not_text(content))
    return text.lstrip("\ufeff").replace("\r\n", "\n").replace("\r", "\n")


def read_text(path: Path) -> str:
    """Return a file's text, as `decode` does. Raises OSError or NotText."""
    return decode(path.read_bytes())


def parse_json(text: str) -> Any:
    """Parse JSON that a person may have edited. Raises ValueError with the words of `describe_fault`."""
    try:
        return json.loads(text)
    except (ValueError, RecursionError) as error:
        raise ValueError(describe_fault(error)) from None


def _why_not_text(content: bytes) -> str:
    try:
        content.partition(b"\0")[0].decode()
    except UnicodeDecodeError as error:
        return describe_fault(error)
    return "it has binary data, UTF-16 without a BOM, or text in two encodings"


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
