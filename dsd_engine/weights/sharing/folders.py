"""The folder of a safetensors checkpoint or of an adapter, in the terms in which GGUF files are hashed, sent and stored."""

import os
from collections.abc import Mapping, Sequence

from dsd_engine.weights.gguf.cuts import Cut, Piece
from dsd_engine.weights.gguf.format import Header, StoredFile, StoredTensor
from dsd_engine.weights.gguf.local_file import LocalFile
from dsd_engine.weights.gguf.weights import Place, Weights
from dsd_engine.weights.hub.names import HubName
from dsd_engine.weights.hub.repository import Repository, weight_files
from dsd_engine.weights.hub.safetensors_header import read_remote_header
from dsd_engine.weights.sharing.hash_list import CHECKPOINT, HUB_BASE, WHOLE_FILES
from dsd_engine.weights.sharing.offer import OwnFiles
from dsd_engine.weights.sharing.overrides import FileInMemory

BYTES = 24
"""GGUF's type I8. A span file holds each safetensors tensor as a row of bytes, whatever its dtype and shape."""
_NO_HEADER = Header({}, {}, {}, 0)


def shard_weights(shards: Sequence[StoredFile]) -> Weights:
    """Index the tensors of safetensors files. Raises InvalidWeights if one is malformed."""
    places: dict[str, Place] = {}
    header_bytes = {}
    for file in shards:
        tensors = read_remote_header(file.beginning, file.size, str(file))
        places |= {name: _place(file, each.start, each.nbytes) for name, each in tensors.items() if each.nbytes}
        header_bytes[file] = 8 + int.from_bytes(file.beginning(8), "little")
    return Weights(shards[0], _NO_HEADER, places, header_bytes)


def cut_of(weights: Weights, names: set[str]) -> Cut:
    """Plan a span file with those of `names` that hold data, in the order in which they are stored."""
    order = {file: number for number, file in enumerate(weights.files)}
    places = {name: weights.places[name] for name in names & weights.places.keys()}
    ordered = sorted(places, key=lambda name: (order[places[name].file], places[name].tensor.start))
    return Cut({}, {name: Piece(BYTES, places[name].tensor.shape, name) for name in ordered}, "", "")


def open_shards(folder: Repository, stamps: Mapping[str, str]) -> dict[StoredFile, str]:
    """Open a local checkpoint's weight files as they were at `stamps`, and return their names. Raises InvalidWeights."""
    files = {name: LocalFile.open(folder.directory / name) for name in weight_files(folder)}
    return {LocalFile(file.path, file.size, stamps.get(name, file.stamp)): name for name, file in files.items()}


def shards_to_offer(shards: Mapping[StoredFile, str], samples: Sequence[tuple[str, int, int]]) -> OwnFiles:
    weights = shard_weights(list(shards))
    return OwnFiles(CHECKPOINT, weights, [sample for sample in samples if sample[0] in weights.places], shards)


def whole_files_to_offer(role: str, folder: Repository) -> OwnFiles:
    """Offer the files of a local folder that a model is made of. Whatever else the training has left there stays private."""
    paths = {name: folder.directory / name for name in sorted(WHOLE_FILES[role])}
    opened = {name: LocalFile.open(path) for name, path in paths.items() if os.path.isfile(path)}
    names: dict[StoredFile, str] = {file: name for name, file in opened.items() if file.size}
    places = {name: _place(file, 0, file.size) for file, name in names.items()}
    return OwnFiles(role, Weights(next(iter(names)), _NO_HEADER, places, dict.fromkeys(names, 0)), names=names)


def base_to_offer(base: HubName) -> OwnFiles:
    file = FileInMemory(str(base).encode())
    return OwnFiles(HUB_BASE, Weights(file, _NO_HEADER, {}, {file: file.size}))


def _place(file: StoredFile, start: int, nbytes: int) -> Place:
    return Place(file, StoredTensor(BYTES, (nbytes,), start))
