"""Exclusive and shared file locks. The operating system releases them when their process exits, even after a crash.

On a disk without locks, `take` goes on unlocked. Every lock there counts as held, so that nothing in use is deleted.
"""

import io
import logging
import os
import sys
from contextlib import suppress
from pathlib import Path
from typing import BinaryIO

from dsd_core.system.file_lock import lock_file, try_lock
from dsd_core.system.storage_errors import READ_ONLY

log = logging.getLogger(__name__)


class Lease:
    """An exclusive or shared lock on a lock file, held from `take` until `close`."""

    def __init__(self, path: Path, file: BinaryIO | None = None) -> None:
        """Open the lock file without locking it, unless it is open as `file`. Callers acquire a lease with `take`."""
        self.path = path
        self._file = file or path.open("ab")
        self._held: list[Lease] = []

    @classmethod
    def take(cls, path: Path, *, alone: bool) -> "Lease":
        """Acquire the lock, exclusively if `alone`, blocking until conflicting holders release it."""
        while True:
            path.parent.mkdir(parents=True, exist_ok=True)
            with suppress(FileNotFoundError):  # another process has just removed the empty directory
                lease = cls(path)
                lease._wait(alone=alone)
                if lease._is_current():
                    return lease
                lease.close()

    @classmethod
    def take_to_read(cls, path: Path, *, alone: bool) -> "Lease":
        """Take a lease, even where this process may not write. Others may, so an existing file is still locked."""
        try:
            return cls.take(path, alone=alone)
        except OSError as error:
            if error.errno not in READ_ONLY or not os.path.isdir(path.parent):
                raise
        with suppress(FileNotFoundError, PermissionError):
            lease = cls(path, path.open("rb"))
            lease._wait(alone=alone)
            return lease
        return cls(path, io.BytesIO())  # There is nothing to lock.

    @classmethod
    def try_take(cls, path: Path) -> "Lease | None":
        """Acquire the lock exclusively without blocking, or return None if it is already held."""
        lease = cls(path)
        with suppress(OSError):
            lock_file(lease._file.fileno())
            if lease._is_current():
                return lease
        lease.close()
        return None

    @staticmethod
    def is_held(path: Path) -> bool:
        """Return whether anybody holds the lock. Unlike taking it, this does not count as a use."""
        try:
            with path.open("r+b") as file:
                lock_file(file.fileno())
        except OSError as error:
            return not isinstance(error, FileNotFoundError)
        return False

    def hold(self, others: "list[Lease]") -> None:
        """Close `others` together with this lease."""
        self._held += others

    @property
    def paths(self) -> list[Path]:
        """The lock files of this lease and of those that it holds."""
        return [self.path, *(path for other in self._held for path in other.paths)]

    def close(self) -> None:
        """Release the lock and record the time of release as the file's modification time. Idempotent."""
        if not self._file.closed:
            with suppress(OSError):  # a read-only disk
                # The path may refer to a different file by now, except on Windows, where an open file cannot be replaced.
                os.utime(self._file.fileno() if os.utime in os.supports_fd else self.path)
            self._file.close()
            close_all(self._held)

    def remove(self) -> None:
        """Delete the file of an exclusive lock, and release the lock. Raises OSError on Windows if a waiter has it open."""
        if sys.platform == "win32":  # An open file cannot be deleted there, not even our own.
            self.close()
        self.path.unlink(missing_ok=True)
        self.close()

    def _wait(self, *, alone: bool) -> None:
        if not try_lock(self._file.fileno(), exclusive=alone):
            log.info("waiting for another process of this machine, which holds %s", self.path)
            lock_file(self._file.fileno(), exclusive=alone, wait=True)

    def _is_current(self) -> bool:
        """Return whether the path still refers to the open lock file, which is deleted along with the data that it guards."""
        try:
            return os.path.samestat(os.fstat(self._file.fileno()), self.path.stat())
        except OSError:
            return False


def close_all(leases: list[Lease]) -> None:
    for lease in leases:
        lease.close()
