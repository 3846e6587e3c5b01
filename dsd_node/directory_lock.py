"""A lock that allows one running node per data directory.

Two nodes with the same key would appear as one peer at two addresses, and the swarm would trust neither.
"""

import logging
import os
from pathlib import Path
from types import TracebackType

from dsd_core.errors import UsageError
from dsd_core.system.atomic_file import remove_leftovers
from dsd_core.system.file_lock import try_lock

log = logging.getLogger(__name__)

FILE = "node.lock"


class DirectoryLock:
    """An exclusive lock on a data directory, which is released however the process exits.

    Only serving nodes take it, so `doctor` and clients can use the directory at the same time.
    """

    def __init__(self, data_dir: Path | None) -> None:
        """Prepare a lock for `data_dir`. With None, locking does nothing."""
        self._path = data_dir / FILE if data_dir else None
        self._descriptor: int | None = None

    def take(self) -> None:
        """Acquire the lock unless it is already ours, and clean up after a kill. Raises UsageError if another node holds it."""
        if self._path is None or self._descriptor is not None:
            return
        remove_leftovers(self._path.parent)
        try:
            descriptor = os.open(self._path, os.O_RDWR | os.O_CREAT, 0o600)
        except FileNotFoundError:  # A node without TLS has no key, so the directory may not exist.
            return
        except OSError as error:  # A full disk is no reason not to serve.
            log.warning("cannot write %s (%s); start no other node with this directory", self._path, error.strerror)
            return
        if not try_lock(descriptor):
            os.close(descriptor)
            raise UsageError(f"another node is running with {self._path.parent}", "give each a --data-dir of its own")
        self._descriptor = descriptor

    def __enter__(self) -> "DirectoryLock":
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None) -> None:
        if self._descriptor is not None:
            os.close(self._descriptor)
            self._descriptor = None
