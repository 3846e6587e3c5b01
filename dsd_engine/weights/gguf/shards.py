"""The tensors of safetensors files as `Weights`, so that span files can store them as they are."""

from collections.abc import Sequence

from dsd_engine.weights.gguf.cuts import Cut, Piece
from dsd_engine.weights.gguf.format import Header, StoredFile, StoredTensor
from dsd_engine.weights.gguf.weights import Place, Weights
from dsd_engine.weights.hub.safetensors_header import read_remote_header

BYTES = 24
"""GGUF's type I8. A span file holds each safetensors tensor as a row of bytes, whatever its dtype and shape."""
NO_HEADER = Header({}, {}, {}, 0)


def shard_weights(shards: Sequence[StoredFile]) -> Weights:
    """Index the tensors of safetensors files. Raises InvalidWeights if one is malformed."""
    places: dict[str, Place] = {}
    header_bytes = {}
    for file in shards:
        tensors = read_remote_header(file.beginning, file.size, str(file))
        places |= {name: place_of_bytes(file, each.start, each.nbytes) for name, each in tensors.items() if each.nbytes}
        header_bytes[file] = 8 + int.from_bytes(file.beginning(8), "little")
    return Weights(shards[0], NO_HEADER, places, header_bytes)


def cut_of(weights: Weights, names: set[str]) -> Cut:
    """Plan a span file with those of `names` that hold data, in the order in which they are stored."""
    order = {file: number for number, file in enumerate(weights.files)}
    places = {name: weights.places[name] for name in names & weights.places.keys()}
    ordered = sorted(places, key=lambda name: (order[places[name].file], places[name].tensor.start))
    return Cut({}, {name: Piece(BYTES, places[name].tensor.shape, name) for name in ordered}, "", "")


def place_of_bytes(file: StoredFile, start: int, nbytes: int) -> Place:
    return Place(file, StoredTensor(BYTES, (nbytes,), start))
