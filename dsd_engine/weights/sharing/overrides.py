"""Shares the metadata that overrides a model's own, such as an Ollama model's template, so that all gateways answer alike.

It travels as a GGUF file without tensors, under a role of its own.
"""

import hashlib
from collections.abc import Mapping
from dataclasses import dataclass

from dsd_engine.weights.gguf.format import lay_out, read_header
from dsd_engine.weights.gguf.weights import Weights
from dsd_engine.weights.sharing.offer import OwnFiles
from dsd_engine.weights.sharing.peer_files import SharedModel

OVERRIDES = "overrides"


@dataclass(frozen=True, slots=True)
class FileInMemory:
    """Implements `StoredFile`."""

    content: bytes
    is_here: bool = True

    @property
    def size(self) -> int:
        return len(self.content)

    @property
    def identity(self) -> str:
        return hashlib.sha256(self.content).hexdigest()

    def beginning(self, count: int) -> bytes:
        return self.content[:count]

    def read(self, start: int, count: int) -> bytes:
        return self.content[start : start + count]

    sample = read

    def close(self) -> None:
        """Do nothing."""


def overrides_to_offer(overrides: Mapping[str, bytes]) -> OwnFiles:
    return OwnFiles(OVERRIDES, Weights.of([FileInMemory(lay_out(overrides, {}).header)]))


def shared_overrides(model: SharedModel) -> dict[str, bytes]:
    """Return the founder's encoded overrides by key. It blocks, and raises NoPeers or InvalidWeights."""
    return {
        key: file.header[place.start : place.stop]
        for file in model.with_role(OVERRIDES)
        for key, place in read_header(file).places.items()
    }
