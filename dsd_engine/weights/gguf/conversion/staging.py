"""Stores a span's unquantised tensors from the hub before they are converted. Most conversions read the hub directly instead.

An adapter's base stays on the disk as an unused span, so that the next adapter need not download it again. Experts that are
stored one by one are staged only until they are converted: in the conversion's order, each of them would cost a request.
"""

import shutil
from collections.abc import Callable, Collection, Iterator
from contextlib import closing, contextmanager, suppress
from pathlib import Path

from dsd_engine.weights.gguf import span_files
from dsd_engine.weights.gguf.conversion.file import ConvertedFile, Copies
from dsd_engine.weights.gguf.cuts import Cut
from dsd_engine.weights.gguf.shards import cut_of, shard_weights
from dsd_engine.weights.gguf.weights import PrefersPeers, Weights
from dsd_engine.weights.retention import in_use
from dsd_engine.weights.retention.lease import Lease

Progress = Callable[[int, int], None]

UNQUANTISED = "unquantised"
"""The beginning of the name of their folder, and their quantisation in `dsd models`."""


@contextmanager
def staged(weights: Weights, layers: range, names: Collection[str], progress: Progress) -> Iterator[None]:
    """Within this context, the tensors `names` are converted from staged ones, if they need that and the disk has room.

    Raises like `span_files.provide`.
    """
    converted = _file_to_stage(weights)
    lease = _stage(converted, weights, layers, names, progress) if converted else None
    if converted is None or lease is None:
        yield
        return
    path = lease.path.with_suffix(".gguf")
    with closing(lease), converted.reading_from(_copies_in(path, shard_weights(converted.shards))):
        yield
    if converted.adapter is None:
        with suppress(OSError):  # It is unused, so it goes later.
            in_use.delete_spans([path], "its tensors have been converted")


def download_bytes(weights: Weights, names: Collection[str]) -> int:
    """Return what a machine downloads for some tensors, like `Weights.download_bytes`, but less what is staged already."""
    if (converted := _file_to_stage(weights)) is None:
        return weights.download_bytes(names)
    shards = shard_weights(converted.shards)
    of_head = [name for name in names if weights.places[name].file != weights.file]
    return _missing_bytes(shards, _cut_for(converted, shards, weights, names)) + weights.download_bytes(of_head)


def _file_to_stage(weights: Weights) -> ConvertedFile | None:
    file = weights.file.original if isinstance(weights.file, PrefersPeers) else weights.file
    return file if isinstance(file, ConvertedFile) and not file.is_here and (file.adapter or file.is_scattered) else None


def _stage(
    converted: ConvertedFile, weights: Weights, layers: range, names: Collection[str], progress: Progress
) -> Lease | None:
    """Store what the hub must send for the tensors `names`. Return its lease, or None if that is nothing or does not fit."""
    if isinstance(weights.file, PrefersPeers):
        names = [name for name in names if not weights.file.is_on_lan(weights.places[name].tensor)]
    shards = shard_weights(converted.shards)
    cut = _cut_for(converted, shards, weights, names)
    if not cut.tensors:
        return None
    path = span_files.variant(span_files.path_of(_directory(), layers, shards), "\n".join(cut.tensors).encode())
    needed_bytes = cut.weight_bytes + sum(weights.places[name].tensor.nbytes for name in names)
    with span_files.storage_errors(path):
        span_files.root().mkdir(parents=True, exist_ok=True)
        if not path.exists() and needed_bytes > shutil.disk_usage(span_files.root()).free:
            return None
        base = converted.adapter.base if converted.adapter else converted
        span_files.name_model(_directory(), shards, f"{base}:{UNQUANTISED}")
        return span_files.provide_at(path, cut, shards, progress)


def _copies_in(path: Path, shards: Weights) -> Copies:
    originals = {name: (file, tensor.start) for name, (file, tensor) in shards.places.items()}
    return {originals[name]: copy for name, copy in span_files.places_in(path).items()}


def _cut_for(converted: ConvertedFile, shards: Weights, weights: Weights, names: Collection[str]) -> Cut:
    """Plan the file of those tensors on the hub from which the GGUF tensors `names` are made."""
    own = (weights.places[name].tensor for name in names if weights.places[name].file == weights.file)
    needed = {(each.file, each.stored.start) for tensor in own for each in converted.made_from(tensor) if not each.file.is_here}
    return cut_of(shards, {name for name, (file, tensor) in shards.places.items() if (file, tensor.start) in needed})


def _missing_bytes(shards: Weights, cut: Cut) -> int:
    stored = {name for _, tensors in span_files.stored_tensors(shards, _directory()) for name in tensors}
    return sum(piece.nbytes for name, piece in cut.tensors.items() if name not in stored)


def _directory() -> Path:
    return span_files.root() / UNQUANTISED
