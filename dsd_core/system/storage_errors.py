"""Explains why a file cannot be written, with the remedy that suits the cause."""

import errno
import os
import shutil
from contextlib import suppress
from pathlib import Path

from dsd_core.errors import StorageFull

READ_ONLY = frozenset({errno.EROFS, errno.EACCES, errno.EPERM})
"""The errno values of a place that may be read, but not written."""
FREE_SPACE = "free disk space there, as with `dsd rm`"
OTHER_HOME = "set HF_HOME to another directory"


class DiskShortage(OSError):
    """A file was not begun, since `directory` has less than `needed_bytes` free."""

    def __init__(self, directory: Path, needed_bytes: int, free_bytes: int) -> None:
        super().__init__(errno.ENOSPC, f"{needed_bytes} bytes are needed and {free_bytes} are free")
        self.directory = directory
        self.needed_bytes = needed_bytes

    @staticmethod
    def behind(error: BaseException) -> "DiskShortage | None":
        """Return the shortage from which `error` was raised, if any. It loses its traceback, which would keep files open."""
        cause = error.__cause__
        return cause.with_traceback(None) if isinstance(cause, DiskShortage) else None

    def is_over(self) -> bool:
        """Return whether the file would fit now. The call may block on a slow disk."""
        nearest_first = (self.directory, *self.directory.parents)  # The cache deletes its empty folders.
        existing = next(filter(os.path.exists, nearest_first), self.directory)
        try:
            return shutil.disk_usage(existing).free >= self.needed_bytes
        except OSError:
            return False


def cannot_store(what: str, directory: Path, error: OSError, *further_remedies: str) -> StorageFull:
    """Return the error for `what`, such as "layers 0:4", which could not be written into `directory`."""
    reason, remedy = error.strerror or str(error), "check that the disk is connected and sound"
    if link := broken_link(directory):
        reason, remedy = link, "connect its drive"
    elif error.errno in StorageFull.NUMBERS:
        remedy = FREE_SPACE
    elif error.errno in READ_ONLY and not os.path.isdir(directory):
        reason, remedy = f"it is missing, and cannot be created: {reason}", "connect its drive, or make its parent writable"
    elif error.errno == errno.EROFS:
        remedy = "mount the disk for writing"
    elif error.errno in READ_ONLY:
        remedy = "check its owner and permissions"
    elif error.errno in (errno.EEXIST, errno.ENOTDIR):
        reason, remedy = "a file is in the place of a directory", "move that file away"
    return StorageFull(f"{what} cannot be stored in {directory} ({reason})", remedy, *further_remedies)


def broken_link(path: Path) -> str:
    """Describe the symbolic link on the way to `path` whose target is missing, or return ""."""
    for each in (path, *path.parents):
        with suppress(OSError):
            if each.is_symlink() and not each.exists():
                return f"{each} is a link to {each.readlink()}, which is missing"
    return ""
