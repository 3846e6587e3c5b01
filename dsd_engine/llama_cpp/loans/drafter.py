"""A draft model borrows memory that its node's KV cache does not need yet, and is unloaded while the cache does.

The node and its clients are separate programs. They agree through two file locks in one directory, which a crash releases too:

    reclaimed   the node holds it while its KV cache extends into the drafter's memory
    borrowed    a client holds it, shared, from before its drafter loads until that process has ended
"""

import logging
import threading
import time
from collections.abc import Callable
from contextlib import closing
from pathlib import Path

from dsd_core.errors import Code
from dsd_core.planning.memory.layout import PASS_ROWS
from dsd_core.system.file_lock import lock_file
from dsd_engine.llama_cpp.ipc.process import WorkerProcess
from dsd_engine.model.memory_options import MemoryOptions
from dsd_engine.weights.gguf.span_file import SpanFile
from dsd_engine.weights.retention.lease import Lease

log = logging.getLogger(__name__)

RECLAIMED, BORROWED = "reclaimed.lock", "borrowed.lock"
POLL_SECONDS = 0.2
RETURN_SECONDS = 5.0
"""How long a node waits for its memory. If a frozen client keeps it, the KV cache takes what is free, as beside a game."""
DRIVER_LAG_SECONDS = 1.5
"""How long a driver typically keeps the memory of a process that has ended, at most, as Ollama's scheduler states it."""
MIN_RETURNED_BYTES = 32 << 20
"""A smaller rise in free memory may be a window that has closed. A worker's driver context alone is larger."""
GAVE_WAY = "the draft model has given its memory to a long context or an image"

FreeBytes = Callable[[], int]
"""Measures the free memory of the lender's GPUs."""


class Reclaim:
    """A lender's wait for its memory. Create it before taking the lock that ends the borrowers.

    A driver frees a process's memory some time after its end. A lender that cannot measure `free_bytes` waits the typical lag.
    """

    def __init__(self, directory: Path, free_bytes: FreeBytes | None) -> None:
        self._directory = directory
        self._free_bytes = free_bytes
        self._had_borrowers = is_borrowed(directory)
        self._free_before = free_bytes() if free_bytes and self._had_borrowers else None
        self._deadline = time.monotonic() + RETURN_SECONDS

    def wait(self, insist: Callable[[], None] = lambda: None) -> bool:
        """Wait until the borrowers have ended and their memory is free, and return whether there were any.

        `insist` is called for as long as one still runs.
        """
        while is_borrowed(self._directory) and self._pause(POLL_SECONDS):
            self._had_borrowers = True
            insist()
        if self._free_bytes and self._free_before is not None:
            self._wait_for_rise(self._free_bytes, self._free_before)
        elif self._had_borrowers:
            self._pause(DRIVER_LAG_SECONDS)
        return self._had_borrowers

    def _wait_for_rise(self, free_bytes: FreeBytes, before: int) -> None:
        """Poll until the free memory has risen, and rises no further."""
        previous = free_bytes()
        while self._pause(POLL_SECONDS):
            latest = free_bytes()
            if before + MIN_RETURNED_BYTES <= latest <= previous:
                return
            previous = latest

    def _pause(self, seconds: float) -> bool:
        """Sleep, but not past the deadline. Return False if that has passed already."""
        left = self._deadline - time.monotonic()
        time.sleep(max(0.0, min(seconds, left)))
        return left > 0


class DrafterLoan:
    """The node's side. A KV cache of up to `limit` bytes fits beside the drafter. Without a `directory`, nothing is lent."""

    def __init__(self, directory: Path | None, limit: int) -> None:
        self._directory = directory
        self.limit = limit
        self._lock: Lease | None = None

    @classmethod
    def of(cls, file: SpanFile, options: MemoryOptions) -> "DrafterLoan":
        """Return the loan that a span's layout provides for."""
        if options.layout is None or not options.layout.cache_beside_drafter:
            return cls(None, 0)
        # Sliding layers also hold a pass, which the plan leaves to its headroom.
        return cls(options.drafter_loan, options.layout.cache_beside_drafter + PASS_ROWS * file.window_position_bytes)

    @property
    def is_reclaimed(self) -> bool:
        return self._lock is not None

    @property
    def lent_from_bytes(self) -> int | None:
        """The size beyond which a KV cache would take memory that the drafter may be using, if there is one."""
        return None if self._directory is None or self.is_reclaimed else self.limit

    def allows(self, cache_bytes: int) -> bool:
        return self.lent_from_bytes is None or cache_bytes <= self.limit

    def reclaim_for(self, cache_bytes: int, free_bytes: FreeBytes | None = None) -> None:
        """Have the drafter unloaded if a KV cache of this size needs its memory, and wait for that memory."""
        if self._directory is None or self.allows(cache_bytes):
            return
        log.info("the KV cache takes the draft model's memory")
        reclaim = Reclaim(self._directory, free_bytes)
        try:
            self._lock = Lease.take(self._directory / RECLAIMED, alone=True)
        except OSError as error:
            log.warning("cannot ask the draft model for its memory (%s); run `dsd up --drafter recall`", error)
            return
        reclaim.wait()

    def lend_beside(self, cache_bytes: int) -> None:
        """Let the drafter load again if it fits beside the KV cache that is allocated now."""
        if cache_bytes <= self.limit and (lock := self._lock):
            self._lock = None
            lock.close()


def is_borrowed(directory: Path) -> bool:
    return Lease.is_held(directory / BORROWED)


def is_reclaimed(directory: Path | None) -> bool:
    """Return whether the node needs its memory. The probe is a shared lock, so clients do not take each other for the node."""
    if directory is None:
        return False
    try:
        with (directory / RECLAIMED).open("rb") as file:
            lock_file(file.fileno(), exclusive=False)
    except OSError as error:
        return isinstance(error, BlockingIOError)
    return False


def borrow(directory: Path, process: WorkerProcess, reason: str = GAVE_WAY) -> None:
    """End `process` as soon as the lender reclaims its memory, or now if it has. Call it before loading. Raises OSError."""
    lease = Lease.take(directory / BORROWED, alone=False)

    def watch() -> None:
        with closing(lease):
            while not process.ended:
                if is_reclaimed(directory):
                    process.end(reason, Code.MEMORY_RECLAIMED)
                else:
                    time.sleep(POLL_SECONDS)

    if is_reclaimed(directory):
        process.end(reason, Code.MEMORY_RECLAIMED)
    threading.Thread(target=watch, name="drafter loan", daemon=True).start()
