"""Notice that a local file was replaced or rewritten, without reading it."""

from pathlib import Path

from dsd_core.errors import InvalidWeights

STAMP_RESOLUTION_SECONDS = 2.0
"""The coarsest timestamps of any file system. Two writes this close together may leave the same stamp."""


def file_stamp(path: Path) -> str:
    """Return a string that changes whenever the file's content does. Raises InvalidWeights if the file is missing.

    It includes the inode's change time, because `cp -p` and `rsync` restore the modification time.
    """
    try:
        status = path.stat()
    except OSError as error:
        raise InvalidWeights(f"cannot read {path}: {error.strerror or error}", "check the file") from error
    return f"{status.st_ino} {status.st_size} {status.st_mtime_ns} {status.st_ctime_ns}"


def require_unchanged(path: Path, stamp: str) -> None:
    """Raise InvalidWeights unless the file still has `stamp`."""
    if file_stamp(path) != stamp:
        raise InvalidWeights(f"{path} has changed since it was opened", "restart to use the new file")
