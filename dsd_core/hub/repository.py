"""The `Repository` interface to a model's files, and its implementation for a local directory."""

import json
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Protocol

from dsd_core.errors import InvalidWeights
from dsd_core.hub.checksums import listed_checksum
from dsd_core.hub.safetensors_header import StoredTensor, TensorShape, read_beginning, read_header, read_range

CONFIG = "config.json"
SINGLE_FILE = "model.safetensors"
INDEX = "model.safetensors.index.json"


class Repository(Protocol):
    """A model's files in a directory or on the hub. `str(repository)` names it in error messages."""

    @property
    def directory(self) -> Path:
        """The local directory that holds the downloaded files."""

    @property
    def files(self) -> frozenset[str]:
        """Names of all files in the repository, downloaded or not."""

    @property
    def commit(self) -> str:
        """The hub commit that the files belong to; "" for a local directory."""

    def fetch(self, file: str) -> Path | None:
        """Return a file's local path, downloading it if necessary, or None if the repository has no such file."""

    def header(self, file: str) -> Mapping[str, TensorShape]:
        """Return the dtype and shape of each tensor in a safetensors file, without downloading its data."""

    def layout(self, file: str) -> Mapping[str, StoredTensor]:
        """Return the tensors of a safetensors file with their byte offsets, without fetching the rest of it."""

    def sample(self, file: str, start: int, count: int) -> bytes:
        """Read `count` bytes at offset `start`, without fetching the rest of the file. Thread-safe."""

    def beginning(self, file: str, tensor: str) -> bytes:
        """Return the first bytes of a tensor, without downloading the rest of its file."""

    def checksum(self, file: str) -> str | None:
        """Return a downloaded file's expected hex SHA-256, or None if unknown. Raises InvalidWeights for a bad checksum list.
        """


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
        return listed_checksum(self.directory, file)


def files_in(directory: Path) -> frozenset[str]:
    return frozenset(path.name for path in directory.iterdir() if path.is_file())


def one_line(error: BaseException) -> str:
    """Return the first line of an error's message, since hub errors span many lines."""
    return (str(error).strip().splitlines() or [type(error).__name__])[0]


def read_json(repository: Repository, file: str) -> dict[str, Any] | None:
    """Read a JSON object from a repository, or return None if the file is missing. Raises InvalidWeights if it is malformed."""
    path = repository.fetch(file)
    if path is None:
        return None
    try:
        content = json.loads(path.read_bytes())
    except json.JSONDecodeError as error:
        cause = f"line {error.lineno}, column {error.colno}: {error.msg}"
        advice = "correct that, or download it again"
        raise InvalidWeights(f"{file} of {repository} cannot be read as JSON ({cause})", advice) from error
    except (OSError, ValueError, RecursionError) as error:
        raise InvalidWeights(f"{file} of {repository} cannot be read as JSON", "download it again") from error
    if not isinstance(content, dict):
        raise InvalidWeights(f"{file} of {repository} is not a JSON object", "download it again")
    return content


def weight_files(repository: Repository) -> list[str]:
    if SINGLE_FILE in repository.files:
        return [SINGLE_FILE]
    index = read_json(repository, INDEX)
    if index is None:
        raise InvalidWeights(
            f"{repository} has no safetensors weights ({SINGLE_FILE})", "convert it, pickled weights are never opened"
        )
    files = index.get("weight_map")
    if not isinstance(files, dict) or not all(_is_plain_name(file) for file in files.values()):
        raise InvalidWeights(f"{INDEX} of {repository} is malformed", "download it again")
    return sorted(set(files.values()))


def _is_plain_name(file: object) -> bool:
    """Return whether an entry of the untrusted shard index names a safetensors file in the same directory."""
    return isinstance(file, str) and file.endswith(".safetensors") and "/" not in file and "\\" not in file
