"""The age and the budget of DSD's small caches, and a daily sweep that also applies those of the span files."""

import asyncio
import math
import os
import time
from contextlib import suppress
from pathlib import Path

from huggingface_hub import constants

from dsd_engine.weights.disk.stored_models import folders_root, root, size_of
from dsd_engine.weights.gguf import span_files
from dsd_engine.weights.retention import in_use
from dsd_engine.weights.retention.deletion import PART_SUFFIX, Kind, delete, delete_folder, delete_if_empty
from dsd_engine.weights.retention.lease import Lease

SMALL_CACHES = ("checks", "commits", "hashes", "shared", "verified", "vocabularies")
"""The folders of headers, hash lists, checksums and checks of models. All of it can be fetched or computed again."""
MAX_AGE_SECONDS = 90 * 24 * 3600.0
MAX_BYTES = 2 << 30
"""Enough for about fifty models with the largest vocabularies."""
MAX_FOLDER_BYTES = 10 << 30
"""The budget of folders from peers. Each training run brings another adapter, which may hold a whole embedding."""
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
        in_use.forget_orphans(span_files.root())
        span_files.remove_stale(span_files.IDLE_SECONDS)
        if in_use.has_records(span_files.root()):  # Earlier releases wrote none, so their nodes' layers would look unused.
            span_files.enforce_budget()
        _remove_earlier_projectors()
        _remove_abandoned_parts()
        _remove_unused_folders()
        sweep_small_caches()


def _remove_abandoned_parts() -> None:
    """Delete DSD's unfinished downloads of whole files, if nobody has resumed them or another program has the file."""
    for part in Path(constants.HF_HUB_CACHE).glob(f"models--*/blobs/*{PART_SUFFIX}"):
        with suppress(OSError):
            blob = part.with_name(part.name.removesuffix(PART_SUFFIX))
            if blob.exists() or time.time() - part.stat().st_mtime > span_files.IDLE_SECONDS:
                delete([part], Kind.HUB_PART, "its download was given up")


def _remove_unused_folders() -> None:
    """Delete the configs, tokenizers and adapters from peers that are too old, or older than those that fill the budget."""
    used_at: dict[Path, float] = {}
    for lock in folders_root().glob(f"*/{in_use.FOLDER_LOCK}"):
        with suppress(OSError):
            used_at[lock] = lock.stat().st_mtime
    newer_bytes = 0
    for lock in sorted(used_at, key=used_at.__getitem__, reverse=True):
        is_expired = time.time() - used_at[lock] > MAX_AGE_SECONDS or newer_bytes > MAX_FOLDER_BYTES
        newer_bytes += size_of(lock.parent)
        with suppress(OSError):
            if is_expired and not Lease.is_held(lock):
                delete_folder(lock.parent, Kind.PEER_FOLDER, "its model was used least recently")


def _remove_earlier_projectors() -> None:
    """Delete the projectors that an earlier release kept apart from the span files. It may still run here, so they age."""
    files = [*_files_in(root() / "shared", Kind.EARLIER_PROJECTOR), *_files_in(root() / "projectors", Kind.EARLIER_PROJECTOR)]
    old = [path for used_at, _, path in files if time.time() - used_at > span_files.IDLE_SECONDS]
    _delete(old, Kind.EARLIER_PROJECTOR, "an earlier release has left it")


def sweep_small_caches() -> None:
    """Delete what has not been used for MAX_AGE_SECONDS, and then the least recently used beyond MAX_BYTES.

    Not every file system records reads, and stored layers need their headers to load without a network. So age alone deletes
    nothing that may have come with layers that are still there.
    """
    layers = _files_in(span_files.root(), Kind.SPAN, with_reads=False)
    oldest_layers = min((used_at for used_at, _, _ in layers), default=math.inf)
    cutoff = min(time.time() - MAX_AGE_SECONDS, oldest_layers - 7 * SWEEP_SECONDS)
    files = [file for name in SMALL_CACHES for file in _files_in(root() / name, Kind.SMALL_CACHE)]
    excess = sum(nbytes for _, nbytes, _ in files) - MAX_BYTES
    expired = []
    for used_at, nbytes, path in sorted(files):
        if used_at >= cutoff and excess <= 0:
            break
        expired.append(path)
        excess -= nbytes
    _delete(expired, Kind.SMALL_CACHE, "these headers and checksums were used least recently")


def _delete(paths: list[Path], kind: Kind, reason: str) -> None:
    with suppress(OSError):
        delete(paths, kind, reason)
    for folder in {path.parent for path in paths}:
        delete_if_empty(folder)


def _files_in(directory: Path, kind: Kind, *, with_reads: bool = True) -> list[tuple[float, int, Path]]:
    """Return the time of the last use, the size and the path of each file of that kind."""
    found = []
    for parent, _, names in os.walk(directory):
        for path in filter(kind.owns, (Path(parent, name) for name in names)):
            with suppress(OSError):
                stat = path.lstat()
                found.append((max(stat.st_mtime, stat.st_atime if with_reads else 0.0), stat.st_size, path))
    return found
