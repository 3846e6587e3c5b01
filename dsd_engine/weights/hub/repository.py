"""The `Repository` interface to a model's files, and its implementation for a local directory."""

import json
import re
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Protocol

from dsd_core.errors import InvalidWeights
from dsd_core.system.written_text import SAVE_AS_UTF_8, NotText, read_text
from dsd_engine.weights.hub.checksums import listed_checksum
from dsd_engine.weights.hub.repair import how_to_repair
from dsd_engine.weights.hub.safetensors_header import StoredTensor, read_beginning, read_header, read_range

CONFIG = "config.json"
SINGLE_FILE = "model.safetensors"
INDEX = "model.safetensors.index.json"
PICKLE_SUFFIXES = (".bin", ".pt", ".pth", ".ckpt")
_SHARD = re.compile(r"model-\d{1,6}-of-(?P<count>\d{1,6})\.safetensors")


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

    def fetch_weights(self, files: Collection[str], progress: Callable[[int, int], None]) -> None:
        """Download the missing ones of these safetensors files. `progress` gets the bytes so far and in all, and may raise."""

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

    def fetch_weights(self, files: Collection[str], progress: Callable[[int, int], None]) -> None:
        """Do nothing, since all files are here."""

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


def text_of(repository: Repository, file: str, path: Path) -> str:
    """Return the text of a repository's `file`, which was fetched to `path`. Raises OSError or InvalidWeights."""
    try:
        return read_text(path)
    except NotText as error:
        cause = f"{file} of {repository} cannot be read: {error}"
        raise InvalidWeights(cause, SAVE_AS_UTF_8, how_to_repair(repository)) from None


def read_json(repository: Repository, file: str) -> dict[str, Any] | None:
    """Read a JSON object from a repository, or return None if the file is missing. Raises InvalidWeights if it is malformed."""
    path = repository.fetch(file)
    if path is None:
        return None
    try:
        content = json.loads(text_of(repository, file, path))
    except json.JSONDecodeError as error:
        cause = f"line {error.lineno}, column {error.colno}: {error.msg}"
        advice = f"correct that, or {how_to_repair(repository)}"
        raise InvalidWeights(f"{file} of {repository} cannot be read as JSON ({cause})", advice) from error
    except (OSError, ValueError, RecursionError) as error:
        raise InvalidWeights(f"{file} of {repository} cannot be read as JSON", how_to_repair(repository)) from error
    if not isinstance(content, dict):
        raise InvalidWeights(f"{file} of {repository} is not a JSON object", how_to_repair(repository))
    return content


def weight_files(repository: Repository) -> list[str]:
    """Return the names of a checkpoint's safetensors files. Raises InvalidWeights, which says what there is instead."""
    present = repository.files
    if SINGLE_FILE in present:
        return [SINGLE_FILE]
    index = read_json(repository, INDEX)
    if index is None:
        return _shards_without_index(repository)
    files = index.get("weight_map")
    if not isinstance(files, dict) or not all(is_shard_name(file) for file in files.values()):
        raise InvalidWeights(f"{INDEX} of {repository} is malformed", how_to_repair(repository))
    shards = sorted(set(files.values()))
    missing = [shard for shard in shards if shard not in present]
    if missing and not repository.commit:
        remedies = how_to_repair(repository), f"delete {INDEX} if it is left from another save"
        raise InvalidWeights(f"{repository} lacks {missing[0][:100]}, which its index names", *remedies)
    return shards


def _shards_without_index(repository: Repository) -> list[str]:
    """Return the one complete set of numbered shards."""
    stored = sorted(file for file in repository.files if is_shard_name(file))
    numbered = [match for file in stored if (match := _SHARD.fullmatch(file))]
    counts = {int(match["count"]) for match in numbered}
    if len(counts) > 1:
        raise InvalidWeights(f"{repository} has the shards of several saves, and no {INDEX}", "delete the older ones")
    if counts and len(numbered) != min(counts):
        cause = f"{repository} has {len(numbered)} of {min(counts)} shards, and no {INDEX}"
        raise InvalidWeights(cause, how_to_repair(repository))
    if numbered:
        return [match[0] for match in numbered]
    if stored:
        cause = f"{repository} has {stored[0][:100]}, but neither {SINGLE_FILE} nor {INDEX}"
        raise InvalidWeights(cause, f"if that one file is the model, rename it to {SINGLE_FILE}")
    cause = f"{repository} has no safetensors weights ({SINGLE_FILE})"
    if any(file.endswith(PICKLE_SUFFIXES) for file in repository.files):
        raise InvalidWeights(cause, "convert it, pickled weights are never opened")
    raise InvalidWeights(cause, "name the directory or repository that has them")


def is_shard_name(file: object) -> bool:
    """Return whether an entry of the untrusted shard index names a safetensors file in the same directory."""
    return isinstance(file, str) and file.endswith(".safetensors") and "/" not in file and "\\" not in file
