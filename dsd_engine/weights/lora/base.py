"""Finds the base model that an adapter names."""

import os
import re
from pathlib import Path
from typing import Protocol, runtime_checkable

from huggingface_hub import constants

from dsd_core.errors import ModelNotFound
from dsd_engine.weights.hub.names import is_hub_id
from dsd_engine.weights.hub.repository import Directory, Repository
from dsd_engine.weights.lora.config import LoraConfig
from dsd_engine.weights.lora.patches import NAME_THE_BASE

_SNAPSHOT = re.compile(r".*[/\\]models--(?P<owner>[\w.-]+?)--(?P<name>[\w.-]+)[/\\]snapshots[/\\](?P<commit>\w{40})[/\\]?")
"""Matches a directory in a cache of the hub. Every machine finds that model by its id, unless the cache is not DSD's."""


@runtime_checkable
class KnowsItsBase(Protocol):
    """An adapter whose base is settled, whatever its configuration names: one from peers has the founder's."""

    def find_base(self) -> Repository: ...


def find_base(adapter: Repository, config: LoraConfig) -> Repository:
    """Return the base in a directory or on the hub. Only a local adapter may name a directory. Raises ModelNotFound."""
    if isinstance(adapter, KnowsItsBase):
        return adapter.find_base()
    name = f"{config.base}@{config.revision}" if config.revision else config.base
    directory = _directory(config.base, adapter.directory) if isinstance(adapter, Directory) else None
    cached = _SNAPSHOT.fullmatch(config.base)
    if directory and not (cached and directory.resolve().is_relative_to(Path(constants.HF_HUB_CACHE).resolve())):
        return Directory(directory)
    if cached:
        name = f"{cached['owner']}/{cached['name']}@{cached['commit']}"
    if not is_hub_id(name):
        raise ModelNotFound(f"{adapter} is an adapter of {config.base!r:.100}, which is not available here", NAME_THE_BASE)
    from dsd_engine.weights.hub.remote import HubRepository  # Slow to import, and a local base does not need it.

    try:
        return HubRepository.find(name)
    except ModelNotFound as error:
        raise type(error)(f"the base of the adapter {adapter} is missing: {error.cause}", error.remedy) from error


def _directory(name: str, adapter: Path) -> Path | None:
    """Find a base by its path. A relative one starts where the training ran, which is usually above the adapter."""
    if not name or name.replace("\\", "/").startswith("//"):  # Windows would log in to the host of such a path.
        return None
    paths = (start / os.path.expanduser(name) for start in (*adapter.absolute().parents, Path.cwd()))
    return next((path for path in paths if os.path.isfile(path / "config.json")), None)
