"""Spans whose weights are stored once: a linked file refers to the tensors that this machine has, wherever they are.

They may be in the model's own file or in other span files. Only the rest is downloaded, into a span file of just those.
"""

import atexit
import os
from collections.abc import Callable, Mapping
from contextlib import ExitStack, suppress
from dataclasses import replace
from functools import cache
from itertools import starmap
from pathlib import Path
from tempfile import TemporaryDirectory

from dsd_core.errors import DsdError
from dsd_core.system import atomic_file
from dsd_engine.weights.gguf import span_files
from dsd_engine.weights.gguf.cuts import Cut
from dsd_engine.weights.gguf.format import lay_out
from dsd_engine.weights.gguf.linked_file import SUFFIX, LinkedFile, Reference
from dsd_engine.weights.gguf.local_file import LocalFile
from dsd_engine.weights.gguf.span_files import Stored
from dsd_engine.weights.gguf.weights import Place, Weights
from dsd_engine.weights.hub.file_stamp import file_stamp
from dsd_engine.weights.retention.lease import Lease, close_all

MIN_SHARED_FRACTION = 0.01
"""If less of a span is in other span files, such as only the final norm, it gets a whole file, and keeps those free to go."""


def provide(
    directory: Path, span: range, cut: Cut, weights: Weights, progress: Callable[[int, int], None]
) -> tuple[Path, Lease]:
    """Provide a span as `span_files.provide` does, possibly by a linked file. The lease covers all that it refers to."""
    whole = span_files.path_of(directory, span, weights)
    wanted = {piece.source: piece.nbytes for piece in cut.tensors.values() if piece.source}
    places = {source: weights.places[source] for source in wanted if isinstance(weights.places[source].file, LocalFile)}
    if not places and span_files.is_begun(whole):
        return span_files.provide(directory, span, cut, weights, progress)
    weights.require_intact(places)
    leases: list[Lease] = []
    with ExitStack() as on_failure, span_files.storage_errors(whole):
        on_failure.callback(close_all, leases)
        has_own = bool(places)
        for path, tensors in span_files.stored_tensors(weights, directory):
            lacking = {name: each for name, each in tensors.items() if name not in places}
            places |= _borrow(path, lacking, wanted, leases)
        if not has_own and sum(map(wanted.__getitem__, places)) < MIN_SHARED_FRACTION * sum(wanted.values()):
            close_all(leases)
            return span_files.provide(directory, span, cut, weights, progress)
        if missing := {name: piece for name, piece in cut.tensors.items() if piece.source and piece.source not in places}:
            path = span_files.variant(whole, "\n".join(missing).encode())
            leases.append(span_files.provide_at(path, replace(cut, tensors=missing), weights, progress))
            stored = span_files.places_in(path)
            places |= {piece.source: stored[name] for name, piece in missing.items()}
        else:
            progress(cut.weight_bytes, cut.weight_bytes)
        path, lease = _write_link(whole, _link(cut, places).encode())
        span_files.tidy()
        lease.hold(leases)
        on_failure.pop_all()
    return path, lease


def is_stored(directory: Path, span: range, cut: Cut, weights: Weights) -> bool:
    """Return whether `provide` would find all of the span's tensors on the disk."""
    return not missing_tensors(directory, span, cut, weights)


def missing_tensors(directory: Path, span: range, cut: Cut, weights: Weights) -> set[str]:
    """Return the tensors that `provide` would have to download or convert, by their names in the full model."""
    if span_files.path_of(directory, span, weights).exists():
        return set()
    sources = (piece.source for piece in cut.tensors.values() if piece.source)
    missing = {source for source in sources if not isinstance(weights.places[source].file, LocalFile)}
    for _, tensors in span_files.stored_tensors(weights, directory):
        missing -= tensors.keys()
    return missing


def _borrow(path: Path, tensors: Mapping[str, Stored], wanted: Mapping[str, int], leases: list[Lease]) -> dict[str, Place]:
    """Return those `tensors` of an intact span file that are `wanted` with their bytes, and lease the file if any are."""
    with suppress(OSError, ValueError, DsdError):  # evicted meanwhile, or damaged
        found = {name: stored for name, stored in tensors.items() if wanted.get(name) == stored[0].tensor.nbytes}
        if found:
            with ExitStack() as attempt:
                lease = span_files.serving(path)
                attempt.callback(lease.close)
                is_vouched_for = all(map(span_files.is_vouched_for, {place.file for place, _ in found.values()}))
                # Elsewhere the builder checks the tensors of such a file, as it copies them.
                if is_vouched_for or (_is_read_only(path) and all(starmap(span_files.is_intact, found.values()))):
                    leases.append(lease)
                    attempt.pop_all()
                    return {name: place for name, (place, _) in found.items()}
    return {}


def _is_read_only(path: Path) -> bool:
    return path.parent.is_dir() and not os.access(path.parent, os.W_OK)


def _link(cut: Cut, places: Mapping[str, Place]) -> LinkedFile:
    layout, references, stamps = lay_out(cut.metadata, cut.tensors), [], {}
    for name, piece in cut.tensors.items():
        if piece.source:
            file, tensor = places[piece.source]
            assert isinstance(file, LocalFile)
            path = str(file.path.absolute())
            references.append(Reference(layout.tensors[name].start, piece.nbytes, path, tensor.start))
            stamps[path] = file.stamp or file_stamp(file.path)
    return LinkedFile(layout.header, layout.nbytes, references, stamps)


def _write_link(whole: Path, content: bytes) -> tuple[Path, Lease]:
    """Store a linked file under a name that depends on its content, since another process may be serving the same span."""
    path = span_files.variant(whole, content).with_suffix(SUFFIX)
    if _is_read_only(path):
        path = Path(_temporary_directory().name, path.name)
    with span_files.building(path):
        if not path.exists() or path.read_bytes() != content:
            atomic_file.replace(path, content)
        return path, span_files.serving(path)


@cache
def _temporary_directory() -> TemporaryDirectory[str]:
    """Return the place for the links to a read-only disk's tensors. It lasts as long as this process."""
    directory = TemporaryDirectory(prefix="dsd-links-")
    atexit.register(directory.cleanup)
    return directory
