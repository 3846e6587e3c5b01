"""Compares a machine's own copy of a model with the founder's hash list. It blocks its thread."""

from collections.abc import Callable

from dsd_engine.weights.gguf.weights import Weights
from dsd_engine.weights.sharing.hashing import OwnFile, hash_ranges
from dsd_engine.weights.sharing.peer_files import PeerFile


def differing_tensors(own: Weights, founders: Weights, on_progress: Callable[[float], None]) -> list[str]:
    """Return the tensors of local files whose bytes are not those that the founder lists. Raises InvalidWeights.

    Tensors are matched by name, so a copy may have other metadata, or be split differently. The hashes are cached, and the
    node's offer to its peers reuses them.
    """
    listed: dict[tuple[object, int], bytes] = {
        (file, extent.start): extent.hashes
        for file in founders.files
        if isinstance(file, PeerFile)
        for extent in file.listed.extents
    }
    wanted = {name: listed.get((file, tensor.start)) for name, (file, tensor) in founders.places.items()}
    differing = []
    for file in own.files:
        tensors = {name: place.tensor for name, place in own.places.items() if place.file == file}
        if isinstance(file, OwnFile) and tensors:
            names = sorted(tensors, key=lambda name: tensors[name].start)
            ranges = [range(tensors[name].start, tensors[name].start + tensors[name].nbytes) for name in names]
            found = dict(zip(names, hash_ranges(file, ranges, on_progress), strict=True))
            differing += [name for name in names if wanted.get(name) not in (None, found[name])]
    return differing
