"""Atomic creation and replacement of files: a reader sees the old content or all of the new, even after a crash."""

import os
import secrets
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import BinaryIO, TypeVar

if sys.platform == "win32":
    from dsd_core.windows import acl

Result = TypeVar("Result")

DRAFT_PREFIX = ".new-"
"""The start of the name of a file that is being written. A kill may leave one behind."""
BUSY_RETRY_SECONDS = (0.01, 0.05, 0.2, 0.5)
"""The pauses between attempts on Windows, where a rename and a reader, such as a virus scanner, exclude each other."""


def replace(path: Path, content: bytes) -> None:
    """Write a file in place of any existing one, and create its directory if needed. Raises OSError."""
    with writing(path) as file:
        file.write(content)


@contextmanager
def writing(path: Path, *, is_private: bool = False, overwrites: bool = True) -> Iterator[BinaryIO]:
    """Yield a new file that takes the name `path` when the block ends, and is deleted if the block raises.

    Only its owner can read a private file. Raises OSError: FileExistsError if `path` exists and may not be overwritten.
    """
    path.parent.mkdir(parents=True, exist_ok=True)
    draft = str(path.with_name(DRAFT_PREFIX + secrets.token_hex(8)))
    descriptor = _create(draft, is_private=is_private)
    # Neither of the two replaces a file that another process created first. A POSIX rename would, and Windows may lack links.
    put = os.replace if overwrites else os.rename if sys.platform == "win32" else os.link
    try:
        with open(descriptor, "wb") as file:
            yield file
            file.flush()
            os.fsync(descriptor)
        retry_while_busy(lambda: put(draft, path))
    finally:
        with suppress(FileNotFoundError):
            os.unlink(draft)


def retry_while_busy(action: Callable[[], Result]) -> Result:
    for pause in BUSY_RETRY_SECONDS if sys.platform == "win32" else ():
        with suppress(PermissionError):
            return action()
        time.sleep(pause)
    return action()


def _create(path: str, *, is_private: bool) -> int:
    if sys.platform == "win32" and is_private:
        return acl.create_file(path)
    return os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL | getattr(os, "O_BINARY", 0), 0o600 if is_private else 0o666)
