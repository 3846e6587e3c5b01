"""A model's files, wherever they are: what a place of files must offer, and the simplest one, a directory."""

import json
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Protocol

from dsd_core.errors import InvalidWeights
from dsd_core.model.checksums import listed
from dsd_core.model.weight_header import StoredTensor, TensorShape, read_beginning, read_header, read_range

CONFIG = "config.json"
SINGLE_FILE = "model.safetensors"
INDEX = "model.safetensors.index.json"


class Repository(Protocol):
    """Files by name. `str` of it is what to call it in a message."""

    @property
    def directory(self) -> Path:
        """The local directory where fetched files lie."""

    @property
    def files(self) -> frozenset[str]:
        """The files it holds, fetched or not."""

    @property
    def commit(self) -> str:
        """The hub commit that the files belong to; "" for a local directory."""

    def fetch(self, file: str) -> Path | None:
        """The local path of a file, downloaded first where need be, or None if the repository has no such file."""

    def header(self, file: str) -> Mapping[str, TensorShape]:
        """The tensors of a safetensors file, without fetching the rest of it."""

    def layout(self, file: str) -> Mapping[str, StoredTensor]:
        """Return the tensors of a safetensors file with their byte offsets, without fetching the rest of it."""

    def sample(self, file: str, start: int, count: int) -> bytes:
        """Read `count` bytes at offset `start`, without fetching the rest of the file. Thread-safe."""

    def beginning(self, file: str, tensor: str) -> bytes:
        """The first bytes of a tensor, without fetching the rest of its file."""

    def checksum(self, file: str) -> str | None:
        """The SHA-256 that a fetched file must have, in hex, or None where nobody says. Raises InvalidWeights."""


@dataclass(frozen=True, slots=True)
class Directory:
    directory: Path

    commit = ""

    def __str__(self) -> str:
        return str(self.directory)

    @property
    def files(self) -> frozenset[str]:
        return files_in(self.directory)

    def fetch(self, file: str) -> Path | None:
        path = self.directory / file
        return path if path.is_file() else None

    def header(self, file: str) -> Mapping[str, TensorShape]:
        return self.layout(file)

    def layout(self, file: str) -> Mapping[str, StoredTensor]:
        return read_header(self.directory / file)

    def sample(self, file: str, start: int, count: int) -> bytes:
        return read_range(self.directory / file, start, count)

    def beginning(self, file: str, tensor: str) -> bytes:
        return read_beginning(self.directory / file, tensor)

    def checksum(self, file: str) -> str | None:
        return listed(self.directory, file)


def files_in(directory: Path) -> frozenset[str]:
    return frozenset(path.name for path in directory.iterdir() if path.is_file())


def one_line(error: BaseException) -> str:
    """The first line of an error's message; the hub's run over many."""
    return (str(error).strip().splitlines() or [type(error).__name__])[0]


def read_json(repository: Repository, file: str) -> dict[str, Any] | None:
    """A JSON object of the repository, or None if it has no such file."""
    path = repository.fetch(file)
    if path is None:
        return None
    try:
        content = json.loads(path.read_bytes())
    except (OSError, ValueError, RecursionError) as error:
        raise InvalidWeights(f"{file} of {repository} cannot be read as JSON; download it again") from error
    if not isinstance(content, dict):
        raise InvalidWeights(f"{file} of {repository} is not a JSON object; download it again")
    return content


def weight_files(repository: Repository) -> list[str]:
    if SINGLE_FILE in repository.files:
        return [SINGLE_FILE]
    index = read_json(repository, INDEX)
    if index is None:
        raise InvalidWeights(
            f"{repository} has no safetensors weights ({SINGLE_FILE}); convert it, pickled weights are never opened"
        )
    files = index.get("weight_map")
    if not isinstance(files, dict) or not all(_is_plain_name(file) for file in files.values()):
        raise InvalidWeights(f"{INDEX} of {repository} is malformed; download it again")
    return sorted(set(files.values()))


def _is_plain_name(file: object) -> bool:
    """An index comes from a stranger: it may name files beside itself and no others."""
    return isinstance(file, str) and file.endswith(".safetensors") and "/" not in file and "\\" not in file
