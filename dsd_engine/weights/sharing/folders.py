"""The folder of a safetensors checkpoint or of an adapter, in the terms in which GGUF files are hashed, sent and stored."""

import os
from collections.abc import Mapping, Sequence

from dsd_engine.weights.gguf.format import StoredFile
from dsd_engine.weights.gguf.local_file import LocalFile
from dsd_engine.weights.gguf.shards import NO_HEADER, place_of_bytes, shard_weights
from dsd_engine.weights.gguf.weights import Weights
from dsd_engine.weights.hub.names import HubName
from dsd_engine.weights.hub.repository import Repository, weight_files
from dsd_engine.weights.sharing.hash_list import CHECKPOINT, HUB_BASE, WHOLE_FILES
from dsd_engine.weights.sharing.offer import OwnFiles
from dsd_engine.weights.sharing.overrides import FileInMemory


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
    places = {name: place_of_bytes(file, 0, file.size) for file, name in names.items()}
    return OwnFiles(role, Weights(next(iter(names)), NO_HEADER, places, dict.fromkeys(names, 0)), names=names)


def base_to_offer(base: HubName) -> OwnFiles:
    file = FileInMemory(str(base).encode())
    return OwnFiles(HUB_BASE, Weights(file, NO_HEADER, {}, {file: file.size}))
