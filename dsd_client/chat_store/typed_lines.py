"""The file of the lines typed in the terminal, which its arrow keys recall. It repeats the messages of the owner's chats.

It has prompt_toolkit's format: an entry is a blank line, a comment with the time, and each of its lines after a plus sign.
"""

import re
from collections.abc import Iterable
from pathlib import Path

from dsd_core.network import private_file

FILE_NAME = "chat_history"
MAX_FILE_BYTES = 1 << 30
"""A bound for reading the file, far above what anyone types or pastes."""
_QUOTES_AND_SPACE = b'" \t\n'
_ENTRY_START = re.compile(rb"(?=\n# )")
_COMMAND_OR_PATH = re.compile(rb"['\"]?(/|[A-Za-z]:\\)")


def forget_typed(data_dir: Path, messages: Iterable[str]) -> None:
    """Remove each entry that is one of `messages`, or that has one after a command or a dragged file."""
    path = data_dir / FILE_NAME
    content = private_file.read(path, MAX_FILE_BYTES) or b""
    texts = {message.encode().strip(_QUOTES_AND_SPACE) for message in messages} - {b""}
    kept = b"".join(entry for entry in _ENTRY_START.split(content) if not _sends_one_of(entry, texts))
    if kept != content:
        private_file.replace(path, kept)


def _sends_one_of(entry: bytes, texts: set[bytes]) -> bool:
    typed = b"\n".join(line[1:] for line in entry.split(b"\n") if line.startswith(b"+")).strip(_QUOTES_AND_SPACE)
    return typed in texts or (_COMMAND_OR_PATH.match(typed) is not None and typed.endswith(tuple(texts)))
