"""Reads the folders and settings of other programs. They may hold anything, so no function here raises."""

import json
import os
from contextlib import suppress
from pathlib import Path
from typing import Any

from dsd_core.system.written_text import NotText, decode

MAX_SETTINGS_BYTES = 1 << 20


def folders_among(names: list[Any]) -> list[Path]:
    """Return the distinct directories among `names`, which may hold anything that a settings file can."""
    paths = (os.path.expanduser(name) for name in names if name and isinstance(name, str) and "\0" not in name)
    return list(dict.fromkeys(Path(os.path.realpath(path)) for path in paths if os.path.isdir(path)))


def files_matching(folder: Path, pattern: str) -> list[Path]:
    try:
        return sorted(path for path in folder.glob(pattern) if os.path.isfile(path))
    except OSError:  # another user's folder, or a drive that has gone
        return []


def read_text(path: Path) -> str:
    """Return a file's text, or "" if it is unreadable or no text."""
    with suppress(OSError, NotText), path.open("rb") as file:
        return decode(file.read(MAX_SETTINGS_BYTES))
    return ""


def read_json(path: Path) -> Any:
    with suppress(ValueError, RecursionError):
        return json.loads(read_text(path))
    return None
