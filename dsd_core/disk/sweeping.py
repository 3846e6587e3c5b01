"""The age and the budget of DSD's small caches, and a daily sweep that also applies those of the span files."""

import asyncio
import math
import os
import time
from contextlib import suppress
from pathlib import Path

from dsd_core.disk.stored_models import root
from dsd_core.gguf import span_files

SMALL_CACHES = ("commits", "hashes", "shared", "verified", "vocabularies")
"""The folders of headers, hash lists and checksums. All of it can be fetched or computed again."""
MAX_AGE_SECONDS = 90 * 24 * 3600.0
MAX_BYTES = 2 << 30
"""Enough for about fifty models with the largest vocabularies."""
SWEEP_SECONDS = 24 * 3600.0
STAMP_FILE = "swept"


async def sweep_daily() -> None:
    while True:
        await asyncio.to_thread(sweep_if_due)
        await asyncio.sleep(SWEEP_SECONDS / 24)


def sweep_if_due() -> None:
    """Sweep, unless a process of this machine has done so within a day. A failure only leaves files in place."""
    stamp = root() / STAMP_FILE
    with suppress(OSError):
        if stamp.exists() and abs(time.time() - stamp.stat().st_mtime) < SWEEP_SECONDS:
            return
        stamp.touch()
        span_files.remove_stale(span_files.IDLE_SECONDS)
        span_files.enforce_budget()
        _remove_earlier_projectors()
        sweep_small_caches()


def _remove_earlier_projectors() -> None:
    """Delete the projectors that an earlier release kept apart from the span files. It may still run here, so they age."""
    shared = (file for file in _files_in(root() / "shared") if file[2].suffix == ".gguf" or file[2].name.startswith("."))
    for used_at, _, path in (*shared, *_files_in(root() / "projectors")):
        if time.time() - used_at > span_files.IDLE_SECONDS:
            with suppress(OSError):
                path.unlink()
                path.parent.rmdir()  # fails while it holds other files


def sweep_small_caches() -> None:
    """Delete what has not been used for MAX_AGE_SECONDS, and then the least recently used beyond MAX_BYTES.

    Not every file system records reads, and stored layers need their headers to load without a network. So age alone deletes
    nothing that may have come with layers that are still there.
    """
    oldest_layers = min((used_at for used_at, _, _ in _files_in(span_files.root(), with_reads=False)), default=math.inf)
    cutoff = min(time.time() - MAX_AGE_SECONDS, oldest_layers - 7 * SWEEP_SECONDS)
    files = [file for name in SMALL_CACHES for file in _files_in(root() / name)]
    excess = sum(nbytes for _, nbytes, _ in files) - MAX_BYTES
    for used_at, nbytes, path in sorted(files):
        if used_at >= cutoff and excess <= 0:
            break
        with suppress(OSError):
            path.unlink()
            excess -= nbytes
            path.parent.rmdir()  # fails while it holds other files


def _files_in(directory: Path, *, with_reads: bool = True) -> list[tuple[float, int, Path]]:
    """Return the time of the last use, the size and the path of each file."""
    found = []
    for parent, _, names in os.walk(directory):
        for name in names:
            with suppress(OSError):
                stat = (path := Path(parent, name)).lstat()
                found.append((max(stat.st_mtime, stat.st_atime if with_reads else 0.0), stat.st_size, path))
    return found
