"""Reads a served model's files again, and compares them with the hashes that are known. Everything here blocks its thread.

A start trusts a file that has passed before and has kept its stamp. A failing disk changes no stamp, so this trusts nothing.
"""

import hashlib
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from dsd_core.errors import InvalidWeights
from dsd_engine.llama_cpp.model import GgufModel
from dsd_engine.model.interface import Model
from dsd_engine.pytorch.stored_model import StoredModel
from dsd_engine.weights.gguf import span_files
from dsd_engine.weights.gguf.local_file import LocalFile
from dsd_engine.weights.hub.checksums import forget_verification, sha256_of
from dsd_engine.weights.hub.repair import how_to_repair
from dsd_engine.weights.sharing.hash_list import CHUNK_BYTES
from dsd_engine.weights.sharing.hashing import forget_hashes
from dsd_engine.weights.sharing.offer import FileRange

OnRead = Callable[[int], None]
"""A function that gets the number of bytes after each read. It may raise to end the check."""


@dataclass(frozen=True, slots=True)
class Damage:
    error: InvalidWeights
    is_repairable: bool
    """Whether loading the span again repairs it. That holds for DSD's own span files, but not for the model's."""


def find_damage(model: Model, spans: Sequence[Path], offered: Mapping[bytes, FileRange], on_read: OnRead) -> Damage | None:
    """Return the damage in a model's files or its `spans`, if any. No later load trusts a damaged file's stamp.

    `offered` has the ranges in the hash list that the node has given its peers, by their keys. A file that has no known hash,
    or cannot be read, proves nothing.
    """
    for path, checksum in _files_of(model):
        ranges = {key: each for key, each in offered.items() if isinstance(each.file, LocalFile) and each.file.path == path}
        with suppress(OSError, InvalidWeights):
            if (sha256_of(path, on_read) != checksum) if checksum else _has_other_ranges(path, ranges, on_read):
                forget_verification(path)
                forget_hashes(path)
                return Damage(_error(path), is_repairable=False)
    damaged = [path for path in (span.with_suffix(".gguf") for span in spans) if _is_damaged_span(path, on_read)]
    if not damaged:
        return None
    try:
        for path in damaged:
            span_files.distrust(path)
    except OSError:
        return Damage(_error(damaged[0]), is_repairable=False)
    return Damage(_error(damaged[0]), is_repairable=True)


def _files_of(model: Model) -> Iterator[tuple[Path, str | None]]:
    """Yield the model's own weight files, each with its published SHA-256, if it has one."""
    with suppress(InvalidWeights):  # Its list of checksums has become unreadable.
        if isinstance(model, GgufModel):
            yield from ((file.path, file.checksum) for file in model.weights.files if isinstance(file, LocalFile))
        elif isinstance(model, StoredModel):
            for name in sorted(set(model.files.values())):
                if (path := model.repository.directory / name).is_file():
                    yield path, model.repository.checksum(name)


def _has_other_ranges(path: Path, ranges: Mapping[bytes, FileRange], on_read: OnRead) -> bool:
    with path.open("rb") as file:
        for key, wanted in ranges.items():
            file.seek(wanted.start)
            found = hashlib.sha256()
            for done in range(0, wanted.length, CHUNK_BYTES):
                chunk = file.read(min(CHUNK_BYTES, wanted.length - done))
                found.update(hashlib.sha256(chunk).digest())
                on_read(len(chunk))
            if found.digest() != key:
                return True
    return False


def _is_damaged_span(path: Path, on_read: OnRead) -> bool:
    with suppress(OSError, InvalidWeights):  # A linked span has no tensors of its own.
        return not all(span_files.is_intact(*stored, on_read) for _, stored in span_files.tensors_in(path))
    return False


def _error(path: Path) -> InvalidWeights:
    return InvalidWeights(f"{path} is damaged: after a failed audit, it no longer matches its hash", how_to_repair(path))
