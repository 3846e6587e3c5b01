"""Removes the second copies that remain where a span's tensors were copied from other span files instead of linked."""

import shutil
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import closing, suppress
from pathlib import Path
from typing import NamedTuple

from dsd_core.errors import DsdError
from dsd_engine.weights.gguf import span_files
from dsd_engine.weights.gguf.cuts import Cut, Piece
from dsd_engine.weights.gguf.local_file import LocalFile
from dsd_engine.weights.gguf.span_folders import SpanFolder
from dsd_engine.weights.gguf.weights import Place, Weights
from dsd_engine.weights.retention import in_use

MIN_COPIED_SHARE = 0.1
"""A file of which less is stored elsewhere stays as it is. Rewriting the rest would wear the disk for little gain."""


class _Tensor(NamedTuple):
    source: str
    name: str
    checksum: str


def remove_copies(kept: Iterable[Path], progress: Callable[[int, int], None]) -> None:
    """Reduce the unused span files to the tensors that the spans `kept` lack. An exception from `progress` interrupts it."""
    stored: set[_Tensor] = set()
    for span in kept:
        with suppress(OSError, ValueError, DsdError):  # a link
            stored.update(tensor for tensor, _ in _tensors_in(span.with_suffix(".gguf")))
    sources = {tensor.source for tensor in stored}
    for lock, _ in in_use.unused_spans(span_files.root()) if stored else ():
        if SpanFolder.read(lock.parent).base in sources:
            for suffix in (".gguf", ".gguf.incomplete"):
                with suppress(OSError, ValueError, DsdError):  # missing, damaged, or the disk is full
                    _reduce(lock.with_suffix(suffix), lock, stored, progress)


def _tensors_in(path: Path) -> Iterator[tuple[_Tensor, Place]]:
    folder = SpanFolder.read(path.parent)
    for name, (place, checksum) in span_files.tensors_in(path):
        yield _Tensor(folder.source_of(name), name, checksum), place


def _reduce(path: Path, lock: Path, stored: set[_Tensor], progress: Callable[[int, int], None]) -> None:
    tensors = dict(_tensors_in(path))
    rest = {tensor: place for tensor, place in tensors.items() if tensor not in stored}
    total_bytes, rest_bytes = (sum(place.tensor.nbytes for place in each.values()) for each in (tensors, rest))
    if rest_bytes >= (1 - MIN_COPIED_SHARE) * total_bytes or rest_bytes > shutil.disk_usage(path.parent).free:
        return
    if rest:
        with closing(span_files.serving(lock)):
            _write_part(path, lock, rest, progress)
    in_use.delete_spans([lock], "its tensors are in other span files")


def _write_part(path: Path, lock: Path, rest: Mapping[_Tensor, Place], progress: Callable[[int, int], None]) -> None:
    """Copy some tensors of a span file into a file of their own. That is dropped if one has changed since it was written."""
    whole, wanted = Weights.of([LocalFile.open(path)]), {place.tensor.start for place in rest.values()}
    pieces = {name: Piece(each.type, each.shape, name) for name, each in whole.tensors.items() if each.start in wanted}
    part = span_files.variant(lock.with_suffix(".gguf"), repr(sorted(rest)).encode())
    is_intact = False
    try:
        span_files.provide_at(part, Cut({}, pieces, "", ""), whole, progress).close()
        is_intact = dict(_tensors_in(part)).keys() == rest.keys()
    finally:
        if not is_intact:
            in_use.delete_spans([part], "it is no complete and intact copy")
