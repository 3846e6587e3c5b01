"""A file that holds disk space for deleting a chat when the disk is full.

A deletion first copies the pages that it changes into SQLite's journal. Without a journal, a crash or a copy-on-write file
system that runs out of space could ruin all chats.
"""

import os
from pathlib import Path

from dsd_core.network import private_file

SUFFIX = "-reserve"
BYTES_PER_CHAT_BYTE = 3
"""The journal gets a chat's pages, as many that move into their place from the file's end, and the pages that name them."""
STEP_BYTES = 1 << 20
"""The unit of the reserve's size, so that few writes change it. One step covers the tables' own pages."""


def needed_bytes(largest_bytes: int) -> int:
    """Return the size of the reserve for chats of up to `largest_bytes`."""
    return (round(BYTES_PER_CHAT_BYTE * largest_bytes / STEP_BYTES) + 1) * STEP_BYTES


def size(path: Path) -> int:
    """Return the bytes of the reserve at `path`. Raises OSError."""
    try:
        return path.stat().st_size
    except FileNotFoundError:
        return 0


def resize(path: Path, nbytes: int) -> None:
    """Make the reserve `nbytes` large. Raises OSError, and then keeps what it has got, or UsageError for another's file."""
    if not private_file.exists(path):
        private_file.create(path, b"")
    with path.open("ab", buffering=0) as file:
        while (missing := nbytes - file.tell()) > 0:
            file.write(os.urandom(min(missing, STEP_BYTES)))  # Zeros would take no space on a file system that compresses.
        file.truncate(nbytes)
