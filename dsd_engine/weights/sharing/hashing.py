"""Hashes local tensors chunk by chunk. The result is kept on disk until the file changes, so a large model is read once."""

import hashlib
import os
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import TypeAlias

from huggingface_hub import constants

from dsd_engine.weights.gguf.conversion.file import ConvertedFile
from dsd_engine.weights.gguf.local_file import LocalFile
from dsd_engine.weights.hub.cache import store
from dsd_engine.weights.hub.checksums import require_intact
from dsd_engine.weights.hub.file_stamp import STAMP_RESOLUTION_SECONDS
from dsd_engine.weights.sharing.hash_list import CHUNK_BYTES, HASH_BYTES

OwnFile: TypeAlias = LocalFile | ConvertedFile
"""A file on this machine, or one that is converted from such files as it is read."""


def hash_bytes(content: bytes) -> bytes:
    """Return the concatenated SHA-256 hashes of the chunks of `content`."""
    view = memoryview(content)
    return b"".join(hashlib.sha256(view[at : at + CHUNK_BYTES]).digest() for at in range(0, len(view), CHUNK_BYTES))


def hash_chunk(file: OwnFile, start: int, count: int) -> bytes:
    return hashlib.sha256(file.read(start, count)).digest()


def hash_ranges(file: OwnFile, ranges: Sequence[range], on_progress: Callable[[float], None]) -> list[bytes]:
    """Return the chunk hashes of each byte range. `on_progress` gets the fraction that is done, and may pause or raise.

    Raises InvalidWeights if the file fails a known checksum, such as the hub's, or has changed since it was opened.
    """
    done, total = 0, sum(map(len, ranges))

    def advance(nbytes: int) -> None:
        nonlocal done
        done += nbytes
        on_progress(done / total)

    sources = [file] if isinstance(file, LocalFile) else [each for each in file.checkpoint_files if isinstance(each, LocalFile)]
    checksums = {source: checksum for source in sources if (checksum := source.checksum)}
    checked_bytes = sum(source.size for source in checksums)
    total += checked_bytes
    for source, checksum in checksums.items():  # This reads the whole file, unless it has passed before.
        require_intact(source.path, checksum, advance)
    done = checked_bytes
    for source in sources:
        source.require_intact()
    key, stamp = (os.path.realpath(file.path), file.stamp) if isinstance(file, LocalFile) else (file.identity, "")
    record = _record_of(key)
    wanted = f"{stamp} {ranges}".encode()
    with suppress(OSError):
        content = record.read_bytes()
        if content[:HASH_BYTES] == hashlib.sha256(wanted + content[HASH_BYTES:]).digest():
            return _split(content[HASH_BYTES:], ranges)
    is_settled = False
    with suppress(OSError):  # The first read reports it.
        is_settled = all(abs(time.time() - each.path.stat().st_mtime) >= STAMP_RESOLUTION_SECONDS for each in sources)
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
        _record_of(os.path.realpath(path)).write_bytes(b"")


def _record_of(key: str) -> Path:
    return Path(constants.HF_HOME, "dsd", "hashes", hashlib.sha256(os.fsencode(key)).hexdigest())


def _split(hashes: bytes, ranges: Sequence[range]) -> list[bytes]:
    parts, at = [], 0
    for each in ranges:
        parts.append(hashes[at : at + HASH_BYTES * len(each[::CHUNK_BYTES])])
        at += len(parts[-1])
    return parts
