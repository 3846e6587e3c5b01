"""Atomic creation and replacement of files: a reader sees the old content or all of the new, even after a crash.

The content goes to a draft, which its writer keeps locked until it has the file's name. A draft without a lock is what a kill
has left. It may hold private text, so the next private write in its folder deletes it, and so does the next start.
"""

import os
import re
import secrets
import sys
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from itertools import islice
from pathlib import Path
from typing import BinaryIO, TypeVar

from dsd_core.system.file_lock import lock_file, try_lock

if sys.platform == "win32":
    from dsd_core.system.windows import acl

Result = TypeVar("Result")

DRAFT_PREFIX = ".new-"
"""The start of the name of a file that is being written."""
NOTE_FILE = "writing-to"
"""A file in the data directory with the path of a folder elsewhere, while a private file is written there."""
MAX_LISTED_FILES = 256
"""How many of a folder's files a write examines. Only caches have more, and they delete their own leftovers."""
SETTLED_SECONDS = 10.0
"""The age at which a draft counts as left where its lock cannot tell: if it is empty, on Windows, or without locks."""
_DRAFT = re.compile(rf"{re.escape(DRAFT_PREFIX)}[0-9a-f]{{16}}")
_ANY_RELEASES_DRAFT = re.compile(rf"{_DRAFT.pattern}|{re.escape(DRAFT_PREFIX)}[0-9a-z_]{{8}}")
"""The second form may be the name of a user's file, so it counts only in data directories."""
BUSY_RETRY_SECONDS = (0.01, 0.05, 0.2, 0.5)
"""The pauses between attempts on Windows, where a rename and a reader, such as a virus scanner, exclude each other."""


def replace(path: Path, content: bytes) -> None:
    """Write a file in place of any existing one, and create its directory if needed. Raises OSError."""
    with writing(path) as file:
        file.write(content)


@contextmanager
def writing(path: Path, *, is_private: bool = False, overwrites: bool = True, sweeps: bool = True) -> Iterator[BinaryIO]:
    """Yield a new file that takes the name `path` when the block ends, and is deleted if the block raises.

    Only its owner can read a private file. A cache that writes often, and deletes its own leftovers, turns `sweeps` off.
    Raises OSError: FileExistsError if `path` exists and may not be overwritten.
    """
    path.parent.mkdir(parents=True, exist_ok=True)
    if is_private and sweeps:
        _remove_drafts(islice(_entries(path.parent), MAX_LISTED_FILES), _DRAFT)
    draft = str(path.with_name(DRAFT_PREFIX + secrets.token_hex(8)))
    descriptor = create_new(draft, is_private=is_private)
    # Neither of the two replaces a file that another process created first. A POSIX rename would, and Windows may lack links.
    put = os.replace if overwrites else os.rename if sys.platform == "win32" else os.link
    try:
        with open(descriptor, "wb") as file:
            try_lock(descriptor)
            yield file
            file.flush()
            os.fsync(descriptor)
            if sys.platform == "win32":  # It renames no open file.
                file.close()
            retry_while_busy(lambda: put(draft, path))
    finally:
        _remove(draft)


@contextmanager
def noting(folder: Path, data_dir: Path) -> Iterator[None]:
    """Let `remove_leftovers(data_dir)` find a write in the user's `folder` that is killed within the block."""
    with suppress(OSError):  # A full disk must not prevent a backup to another.
        replace(data_dir / NOTE_FILE, os.fsencode(folder.absolute()))
    try:
        yield
    finally:
        _remove(data_dir / NOTE_FILE)


def remove_leftovers(data_dir: Path) -> None:
    """Delete what killed writes have left in a data directory and the folders directly in it. It never raises."""
    entries = list(_entries(data_dir))
    _remove_drafts(entries, _ANY_RELEASES_DRAFT)
    for entry in entries:
        with suppress(OSError, ValueError):
            if entry.is_dir(follow_symlinks=False):
                _remove_drafts(_entries(Path(entry)), _ANY_RELEASES_DRAFT)
            elif entry.name == NOTE_FILE:
                _remove_drafts(_entries(Path(os.fsdecode(Path(entry).read_bytes()))), _DRAFT)
                _remove(entry)


def retry_while_busy(action: Callable[[], Result]) -> Result:
    for pause in BUSY_RETRY_SECONDS if sys.platform == "win32" else ():
        with suppress(PermissionError):
            return action()
        time.sleep(pause)
    return action()


def _entries(folder: Path) -> Iterator[os.DirEntry[str]]:
    with suppress(OSError), os.scandir(folder) as entries:
        yield from entries


def _remove_drafts(entries: Iterable[os.DirEntry[str]], names: re.Pattern[str]) -> None:
    for entry in entries:
        with suppress(OSError):
            if names.fullmatch(entry.name) and entry.is_file(follow_symlinks=False) and _is_left(entry):
                _remove(entry)


def _is_left(draft: os.DirEntry[str]) -> bool:
    """Return whether nobody writes a draft. A writer locks it before the first byte. Raises OSError."""
    status = draft.stat()
    is_settled = abs(time.time() - status.st_mtime) > SETTLED_SECONDS
    if status.st_size == 0 and not is_settled:
        return False
    with open(draft, "rb") as file:
        try:
            lock_file(file.fileno(), exclusive=False)
        except (BlockingIOError, PermissionError):
            return False
        except OSError:  # The disk has no locks.
            return is_settled
    return is_settled or sys.platform != "win32"


def _remove(path: str | os.PathLike[str]) -> None:
    with suppress(OSError):
        os.unlink(path)


def create_new(path: str, *, is_private: bool) -> int:
    """Create an empty file, and return a descriptor for writing. Raises OSError: FileExistsError if `path` exists."""
    if sys.platform == "win32" and is_private:
        return acl.create_file(path)
    return os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL | getattr(os, "O_BINARY", 0), 0o600 if is_private else 0o666)
