"""Owner-only JSON files, which pydantic checks against the dataclasses that describe them. Unknown keys are ignored."""

import json
from contextlib import suppress
from functools import cache
from pathlib import Path
from typing import Any, TypeVar

from pydantic import TypeAdapter

from dsd_core.errors import UsageError
from dsd_core.network import private_file

Content = TypeVar("Content")

MAX_FILE_BYTES = 1 << 16
_adapter_of: Any = cache(TypeAdapter)


def read_json(path: Path, kind: type[Content], max_bytes: int = MAX_FILE_BYTES) -> Content | None:
    """Return the content of a file that one can do without, or None if it is missing, damaged or of another format."""
    with suppress(UsageError, ValueError, TypeError, KeyError, AttributeError, RecursionError):
        # pydantic's own parser refuses the lone surrogates by which Python spells a path that is not UTF-8.
        content: Content = _adapter_of(kind).validate_python(json.loads(private_file.read(path, max_bytes) or b""))
        return content
    return None


def write_json(path: Path, content: Any) -> None:
    """Write a file atomically. Raises StorageFull or UsageError."""
    private_file.replace(path, json.dumps(content, indent=2).encode() + b"\n")
