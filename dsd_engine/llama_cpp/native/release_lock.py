"""The lock file, which names the llama.cpp release that `dsd setup` installs. `make llama` writes it after a pass."""

import json
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import TypedDict

PATH = Path(__file__).with_suffix(".json")


class Archive(TypedDict):
    size: int
    """The archive's size in bytes."""
    sha256: str


@dataclass(frozen=True, slots=True)
class ReleaseLock:
    tag: str
    archives: Mapping[str, Archive]
    """The release's archives by name. `setup` asks GitHub's API for one that is missing here."""
    architectures: list[str]
    """All architectures that the release knows, whether or not DSD has tested them."""


def read_lock(path: Path = PATH) -> ReleaseLock:
    return ReleaseLock(**json.loads(path.read_bytes()))


LOCK = read_lock()
