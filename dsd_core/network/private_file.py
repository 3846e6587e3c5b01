"""Small owner-only files that are created and replaced atomically. On Windows, ACLs take the place of modes."""

import logging
import os
import stat
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from pathlib import Path

from dsd_core.errors import StorageFull, UsageError
from dsd_core.system import atomic_file
from dsd_core.system.storage_errors import broken_link
from dsd_core.system.written_text import NotText, decode

if sys.platform == "win32":
    from dsd_core.system.windows import acl

log = logging.getLogger(__name__)

MAX_BYTES = 4096
"""The default size limit for reading a private file, in bytes."""

_reads_copies = ContextVar("reads_copies", default=False)


def create(path: Path, content: bytes) -> bool:
    """Create a file atomically, or return False and leave it unchanged if it exists.

    If processes race, one wins and all read the same content. Raises StorageFull if the disk is full, and UsageError for other
    failures.
    """
    return _write(path, content, overwrites=False)


def create_unless_full(path: Path, content: bytes) -> bool | None:
    """Create a file like `create`, but log a warning and return None if the disk is full."""
    try:
        return create(path, content)
    except StorageFull as error:
        log.warning("%s", error)
        return None


def replace(path: Path, content: bytes) -> None:
    """Write a file atomically, replacing any existing one. Raises StorageFull or UsageError."""
    _write(path, content, overwrites=True)


def read(path: Path, most: int = MAX_BYTES) -> bytes | None:
    """Read up to `most` + 1 bytes of a file, or return None if it does not exist.

    The extra byte reveals an oversized file. Raises UsageError if other users could have read or written it.
    """
    if exists(path):
        with _reading(path), atomic_file.retry_while_busy(lambda: path.open("rb")) as file:
            return file.read(most + 1)
    return None


def exists(path: Path) -> bool:
    """Return whether a file exists, without opening it. Raises UsageError as `read` does."""
    with _reading(path):
        if not _reads_copies.get():
            _require_own(path.parent, path.parent.stat(), others_may=0o055)
            _require_own(path, path.stat(), others_may=0)
        if not stat.S_ISREG(path.stat().st_mode):
            raise UsageError(f"{path} is not a file", "move it away", "name another --data-dir")
        return True
    return False


@contextmanager
def reading_copies() -> Iterator[None]:
    """Let the block read files of any owner and mode, as those on a USB stick are. Only for what the user has named."""
    token = _reads_copies.set(True)
    try:
        yield
    finally:
        _reads_copies.reset(token)


def read_text(path: Path, most: int = MAX_BYTES) -> bytes | None:
    """Read a text file like `read`, and undo what an editor may have done to it: return UTF-8 with LF, and none at its end.

    What is no text is left to the caller's parser, since a stored path may be any bytes.
    """
    if (content := read(path, most)) is None:
        return None
    with suppress(NotText):
        content = decode(content).encode()
    return content.rstrip(b"\r\n")


def make_directory(path: Path) -> None:
    """Create an owner-only directory unless it exists. Raises OSError."""
    if sys.platform == "win32":
        path.parent.mkdir(parents=True, exist_ok=True)
        with suppress(FileExistsError):
            if not path.is_dir():  # For a drive's root, creating fails with another error.
                acl.create_directory(path)
    else:
        path.mkdir(mode=0o700, parents=True, exist_ok=True)


def require_connected(directory: Path) -> None:
    """Raise UsageError if a link on the way to `directory` leads to a drive that is away."""
    if link := broken_link(directory):
        raise UsageError(link, "connect its drive", "name another --data-dir") from None


@contextmanager
def _reading(path: Path) -> Iterator[None]:
    """End the block quietly if the file is missing, and explain any other OSError."""
    try:
        yield
    except FileNotFoundError:
        return
    except OSError as error:
        raise UsageError(f"cannot read {path}: {_reason(error)}", "make it readable", "name another --data-dir") from None


def _write(path: Path, content: bytes, *, overwrites: bool) -> bool:
    try:
        make_directory(path.parent)
        _require_own(path.parent, path.parent.stat(), others_may=0o055)
        with suppress(FileExistsError):
            with atomic_file.writing(path, is_private=True, overwrites=overwrites) as file:
                file.write(content)
            return True
        return False
    except OSError as error:
        require_connected(path.parent)
        if error.errno in StorageFull.NUMBERS:
            raise StorageFull(f"no space for {path}: {_reason(error)}", "free some", "name another --data-dir") from None
        raise UsageError(f"cannot write {path}: {_reason(error)}", "name another directory with --data-dir") from None


def _require_own(path: Path, status: os.stat_result, *, others_may: int) -> None:
    if sys.platform == "win32":
        # Whoever can write to the directory can neither read these files nor put one there without owning it.
        return _require_own_acl(path) if stat.S_ISREG(status.st_mode) else None
    if status.st_uid not in (os.geteuid(), 0):
        raise _foreign(path)
    if excess := stat.S_IMODE(status.st_mode) & 0o077 & ~others_may:
        raise UsageError(
            f"{path} is open to other users (mode {excess:03o} too much)", f"run chmod go-{_letters(excess)} on it"
        )


def _require_own_acl(path: Path) -> None:
    """Refuse another user's file, and restrict an open one: earlier releases and copies inherit their folder's ACL."""
    if sys.platform == "win32":
        exposure = acl.exposure_of(path)
        if exposure.has_foreign_owner:
            raise _foreign(path)
        if exposure.is_open_to_others:
            with suppress(OSError):
                acl.restrict(path)
            if acl.exposure_of(path).is_open_to_others:
                log.warning("%s is open to other users, and cannot be made private; name a --data-dir on NTFS", path)
            else:
                log.warning("%s was open to other users, and is now private", path)


def _foreign(path: Path) -> UsageError:
    return UsageError(f"{path} belongs to another user, who could read or replace it", "name another --data-dir")


def _letters(mode: int) -> str:
    """Return the chmod letters (rwx) of the permissions that `mode` grants to group or others."""
    return "".join(letter for letter, bits in (("r", 0o44), ("w", 0o22), ("x", 0o11)) if mode & bits)


def _reason(error: OSError) -> str:
    return error.strerror or type(error).__name__
