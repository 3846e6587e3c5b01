"""Hub metadata cached in `HF_HOME/dsd/commits`, so that a node restarts without the network."""

import contextlib
import json
from pathlib import Path
from typing import Any

from huggingface_hub import constants

from dsd_core.system import atomic_file


def read_metadata(commit: str, name: str) -> Any:
    """Return what `write_metadata` stored, or None if it is missing or unreadable."""
    try:
        return json.loads(cache_path(commit, f"{name}.json").read_bytes())
    except (OSError, ValueError):
        return None


def write_metadata(commit: str, name: str, content: Any) -> None:
    """Store `content` as JSON in the metadata cache of a commit."""
    store(cache_path(commit, f"{name}.json"), json.dumps(content).encode())


def cache_path(commit: str, name: str) -> Path:
    return Path(constants.HF_HOME, "dsd", "commits", commit, name)


def store(path: Path, content: bytes) -> None:
    """Write a cache file atomically, since the nodes of one machine share the cache."""
    with contextlib.suppress(OSError):  # a full or read-only disk only costs another request
        atomic_file.replace(path, content)


def download_directory(repository_id: str) -> Path:
    """Return the directory in which huggingface_hub keeps a repository's `blobs`, `refs` and `snapshots`."""
    return Path(constants.HF_HUB_CACHE, f"models--{repository_id.replace('/', '--')}")
