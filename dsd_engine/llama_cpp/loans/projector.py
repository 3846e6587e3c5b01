"""A projector's place on a GPU: memory that is free, or else the draft model's, for as long as no KV cache needs it.

    KV cache  --reclaims-->  projector  --reclaims-->  draft model

Each arrow is a pair of file locks, as in `loans/drafter.py`. They lie in the user's data directory, so they also work between a
node and a client that know nothing of each other.
"""

import time
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from pathlib import Path

from dsd_core.system import data_dirs
from dsd_engine.llama_cpp.loans.drafter import POLL_SECONDS, RECLAIMED, RETURN_SECONDS, FreeBytes, Reclaim, is_reclaimed
from dsd_engine.weights.retention.lease import Lease

DIRECTORY = "gpu-loans"


def projector_loan() -> Path:
    """Return the directory through which a KV cache reclaims the memory of projectors."""
    return data_dirs.default(DIRECTORY) / "projector"


def drafter_loan() -> Path:
    """Return the directory through which a projector reclaims the memory of draft models."""
    return data_dirs.default(DIRECTORY) / "drafter"


@contextmanager
def reclaimed(directory: Path, free_bytes: FreeBytes | None = None) -> Iterator[bool]:
    """End the borrowers, wait for their memory, and admit none during the block. Yield whether there were any.

    It never waits for another holder of the lock, who has the same aim, nor for long for a frozen borrower.
    """
    reclaim = Reclaim(directory, free_bytes)
    lock = _try_reclaim(directory)

    def insist() -> None:
        nonlocal lock
        lock = lock or _try_reclaim(directory)  # A borrower's probe may have been in the way.

    try:
        yield reclaim.wait(insist)
    finally:
        if lock:
            lock.close()


def without_projectors(device: str) -> AbstractContextManager[bool]:
    """Return the context in which a span on `device` measures and allocates memory. It yields whether a projector has left."""
    return nullcontext(False) if device == "cpu" else reclaimed(projector_loan())


def wait_until_lent(directory: Path) -> bool:
    """Wait for as long as a KV cache takes to grow. Return False if the memory is still reclaimed, as during a load."""
    deadline = time.monotonic() + RETURN_SECONDS
    while is_reclaimed(directory):
        if time.monotonic() >= deadline:
            return False
        time.sleep(POLL_SECONDS)
    return True


def _try_reclaim(directory: Path) -> Lease | None:
    with suppress(OSError):  # Where the directory cannot be written, nobody can borrow either.
        directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        return Lease.try_take(directory / RECLAIMED)
    return None
