"""Hashes local tensors chunk by chunk. The result is kept on disk until the file changes, so a large model is read once."""

import hashlib
import os
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path

from huggingface_hub import constants

from dsd_engine.weights.gguf.local_file import LocalFile
from dsd_engine.weights.hub.cache import store
from dsd_engine.weights.hub.checksums import require_intact
from dsd_engine.weights.hub.file_stamp import STAMP_RESOLUTION_SECONDS
from dsd_engine.weights.sharing.hash_list import CHUNK_BYTES, HASH_BYTES


def hash_bytes(content: bytes) -> bytes:
    """Return the concatenated SHA-256 hashes of the chunks of `content`."""
    view = memoryview(content)
    return b"".join(hashlib.sha256(view[at : at + CHUNK_BYTES]).digest() for at in range(0, len(view), CHUNK_BYTES))


def hash_chunk(file: LocalFile, start: int, count: int) -> bytes:
    return hashlib.sha256(file.read(start, count)).digest()


def hash_ranges(file: LocalFile, ranges: Sequence[range], on_progress: Callable[[float], None]) -> list[bytes]:
    """Return the chunk hashes of each byte range. `on_progress` gets the fraction that is done, and may pause or raise.

    Raises InvalidWeights if the file fails a known checksum, such as the hub's, or has changed since it was opened.
    """
    done, total = 0, sum(map(len, ranges))

    def advance(nbytes: int) -> None:
        nonlocal done
        done += nbytes
        on_progress(done / total)

    if (checksum := file.checksum) is not None:  # This reads the whole file, unless it has passed before.
        total += file.size
        require_intact(file.path, checksum, advance)
        done = file.size
    file.require_intact()
    record = _record_of(file.path)
    wanted = f"{file.stamp} {ranges}".encode()
    with suppress(OSError):
        content = record.read_bytes()
        if content[:HASH_BYTES] == hashlib.sha256(wanted + content[HASH_BYTES:]).digest():
            return _split(content[HASH_BYTES:], ranges)
    is_settled = False
    with suppress(OSError):  # The first read reports it.
        is_settled = abs(time.time() - file.path.stat().st_mtime) >= STAMP_RESOLUTION_SECONDS
    hashes = bytearray()
    for each in ranges:
        for start in each[::CHUNK_BYTES]:
            count = min(CHUNK_BYTES, each.stop - start)
            hashes += hash_chunk(file, start, count)
            advance(count)
    if is_settled:  # Otherwise another write might have left the same stamp.
        store(record, hashlib.sha256(wanted + hashes).digest() + hashes)
    return _split(bytes(hashes), ranges)


def forget_hashes(path: Path) -> None:
    """Make `hash_ranges` read a file again, although it has kept its stamp."""
    with suppress(OSError):
        _record_of(path).write_bytes(b"")


def _record_of(path: Path) -> Path:
    return Path(constants.HF_HOME, "dsd", "hashes", hashlib.sha256(os.fsencode(os.path.realpath(path))).hexdigest())


def _split(hashes: bytes, ranges: Sequence[range]) -> list[bytes]:
    parts, at = [], 0
    for each in ranges:
        parts.append(hashes[at : at + HASH_BYTES * len(each[::CHUNK_BYTES])])
        at += len(parts[-1])
    return parts
