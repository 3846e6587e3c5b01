"""Opens a LoRA adapter and its base. It is checked against the base's headers before its own weights are downloaded."""

import hashlib
import json
from collections.abc import Mapping
from dataclasses import dataclass, field
from functools import lru_cache
from typing import Any

from dsd_core.errors import InvalidWeights, UnsupportedModel
from dsd_engine.weights.hub.checkpoint_files import ADAPTER_CONFIG, ADAPTER_WEIGHTS, MERGE_ADAPTER, is_adapter, read_config
from dsd_engine.weights.hub.checksums import require_intact, sha256_of
from dsd_engine.weights.hub.decoder_config import decoder_settings
from dsd_engine.weights.hub.file_stamp import file_stamp
from dsd_engine.weights.hub.repair import how_to_repair
from dsd_engine.weights.hub.repository import Repository, read_json, weight_files
from dsd_engine.weights.lora.base import find_base
from dsd_engine.weights.lora.config import LoraConfig
from dsd_engine.weights.lora.patches import NAME_THE_BASE, Patch, PatchFinder
from dsd_engine.weights.lora.update import AdapterFile


@dataclass(frozen=True, slots=True)
class Adapter:
    repository: Repository
    base: Repository
    file: AdapterFile
    patches: Mapping[str, Patch] = field(repr=False)
    """How each changed tensor is made, by its name in the base. An end that was tied, and so had no name, gets one."""
    config: Mapping[str, Any] = field(repr=False)
    """The config.json of the merged model: that of the base, with the adapter's vocabulary size."""
    digest: str
    """Hex SHA-256 over every byte of the adapter's weights and over their scales, equal on all machines."""

    def mark(self, hash_of_base: str) -> str:
        """Return the hex SHA-256 that is to the merged model what `hash_of_base` is to the base."""
        return hashlib.sha256(f"{hash_of_base} {self.digest}".encode()).hexdigest()


def open_adapter(repository: Repository) -> Adapter | None:
    """Open the adapter in a repository, or return None if that holds a whole model.

    Raises UnsupportedModel for another kind of adapter or another base, ModelNotFound, or InvalidWeights.
    """
    if not is_adapter(repository):
        return None
    config = LoraConfig.parse(read_json(repository, ADAPTER_CONFIG) or {}, str(repository))
    _require_safetensors(repository)
    base = find_base(repository, config)
    settings = _base_settings(repository, base)
    finder = _finder(repository, config, base, settings)
    patches = finder.find(repository.layout(ADAPTER_WEIGHTS))
    if embedding := patches.get(finder.ends[0]):
        settings = _with_vocab_size(settings, embedding.stored.shape[0])
    file = _fetch(repository)
    scales = {name: patch.update.scale for name, patch in patches.items() if patch.update}
    digest = hashlib.sha256(json.dumps([_sha256(file), scales], sort_keys=True).encode()).hexdigest()
    return Adapter(repository, base, file, patches, settings, digest)


def _require_safetensors(repository: Repository) -> None:
    if ADAPTER_WEIGHTS in repository.files:
        return
    cause = f"{repository} has no {ADAPTER_WEIGHTS}"
    if "adapter_model.bin" in repository.files:
        raise InvalidWeights(cause, "save it again with PEFT, pickled weights are never opened")
    raise InvalidWeights(cause, how_to_repair(repository))


def _base_settings(repository: Repository, base: Repository) -> dict[str, Any]:
    """Return the base's config.json. An adapter from QLoRA names a quantised base, and is merged into the original."""
    try:
        return read_config(base)
    except UnsupportedModel as error:
        remedies = f"{NAME_THE_BASE}, as a whole and unquantised checkpoint", MERGE_ADAPTER
        raise UnsupportedModel(f"the base of the adapter {repository} cannot be used: {error.cause}", *remedies) from error


def _finder(repository: Repository, config: LoraConfig, base: Repository, settings: Mapping[str, Any]) -> PatchFinder:
    decoder = decoder_settings(settings, str(base))
    tensors = {name: stored for file in weight_files(base) for name, stored in base.layout(file).items()}
    stated = decoder.get("num_hidden_layers")
    num_layers = stated if type(stated) is int else len(tensors)  # The backend knows the default, and checks it.
    return PatchFinder(config, tensors, decoder["model_type"], num_layers, str(repository), str(base))


def _with_vocab_size(settings: Mapping[str, Any], vocab_size: int) -> dict[str, Any]:
    if isinstance(text := settings.get("text_config"), dict):
        return {**settings, "text_config": {**text, "vocab_size": vocab_size}}
    return {**settings, "vocab_size": vocab_size}


def _fetch(repository: Repository) -> AdapterFile:
    """Download the adapter's weights if they are not here, and verify them. Raises InvalidWeights."""
    if (path := repository.fetch(ADAPTER_WEIGHTS)) is None:
        raise InvalidWeights(f"{repository} has no {ADAPTER_WEIGHTS}", how_to_repair(repository))
    file = AdapterFile(path, file_stamp(path))
    if (checksum := repository.checksum(ADAPTER_WEIGHTS)) is not None:
        require_intact(path, checksum)
    return file


@lru_cache(maxsize=16)
def _sha256(file: AdapterFile) -> str:
    """Hash a file once per process, although a model is opened many times."""
    return sha256_of(file.path)
