"""Explains why a file cannot be written, with the remedy that suits the cause."""

import errno
import os
from contextlib import suppress
from pathlib import Path

from dsd_core.errors import StorageFull

READ_ONLY = frozenset({errno.EROFS, errno.EACCES, errno.EPERM})
"""The errno values of a place that may be read, but not written."""
FREE_SPACE = "free disk space there, as with `dsd rm`"
OTHER_HOME = "set HF_HOME to another directory"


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
