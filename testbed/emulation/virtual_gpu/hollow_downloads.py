"""Lets a node store hollow tensors without receiving, hashing or writing their zeros, which would take minutes of CPU time.

The node still decides which tensors it lacks. Each of those is noted in a file instead of being read.
"""

import hashlib
from collections import Counter
from functools import cache
from pathlib import Path
from typing import BinaryIO

from dsd_engine.weights.gguf import span_files
from dsd_engine.weights.gguf.conversion.file import ConvertedFile
from dsd_engine.weights.gguf.local_file import LocalFile
from dsd_engine.weights.sharing import hashing
from testbed.emulation.virtual_gpu.hollow_file import MARKED_TENSOR

MIN_SKIPPED_CHUNK_BYTES = 64 << 10
"""Smaller chunks are hashed, since one of them may have a drafter's mark."""


def skip_zeros(log: Path) -> None:
    """Patch this process, which must see only hollow models."""
    fill, hash_chunk = span_files._SpanBuilder._fill, hashing.hash_chunk

    def note_or_fill(builder: span_files._SpanBuilder, file: BinaryIO, name: str, cached: span_files.Stored | None) -> str:
        source, nbytes = builder._sources[name], builder._layout.tensors[name].nbytes
        if source == MARKED_TENSOR:
            return fill(builder, file, name, cached)
        if cached is None:
            with log.open("a") as lines:
                lines.write(f"{builder._weights.source_hash}/{source} {nbytes}\n")
        builder._report_progress(nbytes)
        return hashlib.sha256(str(nbytes).encode()).hexdigest()

    def hash_hole(file: LocalFile | ConvertedFile, start: int, count: int) -> bytes:
        return hash_chunk(file, start, count) if count < MIN_SKIPPED_CHUNK_BYTES else hash_of_zeros(count)

    span_files._SpanBuilder._fill = note_or_fill  # type: ignore[method-assign, assignment]
    hashing.hash_chunk = hash_hole


def skipped_downloads(log: Path) -> Counter[str]:
    """Return the bytes that a machine would have downloaded of each tensor, by `SOURCE_HASH/NAME`."""
    downloads = Counter[str]()
    for line in log.read_text().splitlines() if log.exists() else ():
        name, nbytes = line.split()
        downloads[name] += int(nbytes)
    return downloads


@cache
def hash_of_zeros(count: int) -> bytes:
    return hashlib.sha256(bytes(count)).digest()
