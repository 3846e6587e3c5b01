"""The files of the prefix cache on disk: their names and sizes, and their reading and deletion. The functions block.

DATA_DIR/prefix-cache/NAME.prefix    an entry (`entry.py`), written after all its blocks
DATA_DIR/prefix-cache/NAME.block     a block, which any number of entries with one key share
"""

import logging
import os
import sys
from collections.abc import Collection
from contextlib import suppress
from pathlib import Path

from dsd_core.speculation.prefix_hashes import BLOCK as HASHED_TOKENS
from dsd_engine.weights.retention.deletion import Kind, delete
from dsd_node.stage.disk.entry import (
    MAGIC,
    MARK_BYTES,
    PLAIN_MAGICS,
    Header,
)

log = logging.getLogger(__name__)

DIRECTORY = "prefix-cache"
ENTRY, BLOCK = ".prefix", ".block"
MAX_ENTRY_BYTES = 64 << 20
"""The largest entry file that is read: several times that of a million tokens."""
FILE_SYSTEM_BLOCK = 4096
ENTRY_BYTES_PER_BLOCK = 300
"""An upper bound on the JSON of one block in an entry."""


def delete_all(data_dir: Path) -> None:
    """Delete the prefixes that an earlier run has left in a data directory."""
    with suppress(OSError):
        delete_files(list((data_dir / DIRECTORY).iterdir()), "the prefix cache on disk is off")


def delete_if_plain(data_dir: Path) -> None:
    """Delete a data directory's prefixes if they are not encrypted.

    This needs no lock: a node deletes every plain entry before it writes, so the files listed with one are not its own.
    """
    with suppress(OSError):
        paths = sorted((data_dir / DIRECTORY).iterdir(), key=lambda path: path.suffix == ENTRY)
        if any(map(_is_plain_entry, paths)):  # The entries go last, so that the next start finishes an interrupted deletion.
            delete_files(paths, "the prefixes are not encrypted")


def _is_plain_entry(path: Path) -> bool:
    if path.suffix != ENTRY or not path.is_file():
        return False
    with path.open("rb") as file:
        return file.read(len(MAGIC)) in PLAIN_MAGICS


def read_entry(path: Path) -> bytes:
    """Return the content of an entry's file, or nothing if it is unreadable or cannot be one."""
    with suppress(OSError):
        if path.is_file() and path.stat().st_size <= MAX_ENTRY_BYTES:
            return path.read_bytes()
    return b""


def sync(directory: Path) -> None:
    """Make the renames in a directory outlast a power cut. Windows has no such call, and some file systems refuse it."""
    if sys.platform == "win32":
        return
    with suppress(OSError):
        descriptor = os.open(directory, os.O_RDONLY)
        try:
            os.fsync(descriptor)
            if sys.platform == "darwin":  # Its fsync leaves the data in the drive's cache.
                import fcntl

                fcntl.fcntl(descriptor, fcntl.F_FULLFSYNC)
        finally:
            os.close(descriptor)


def on_disk(nbytes: int) -> int:
    return -(-nbytes // FILE_SYSTEM_BLOCK) * FILE_SYSTEM_BLOCK


def entry_bytes(entry: Header) -> int:
    return entry_file_bytes(entry.length, len(entry.files))


def entry_file_bytes(tokens: int, blocks: int) -> int:
    return on_disk(4 * tokens + 2 * MARK_BYTES * (tokens // HASHED_TOKENS) + ENTRY_BYTES_PER_BLOCK * (3 + blocks))


def delete_files(paths: Collection[Path], reason: str) -> None:
    try:
        delete(paths, Kind.PREFIX, reason)
    except OSError as error:  # The next start deletes what is left.
        log.warning("cannot delete %s: %s", error.filename, error.strerror)
