"""Resolve a safetensors model in a local directory, or in a Hugging Face hub repository at a fixed commit.

Resolving reads the config, the safetensors headers, and a few weight samples that identify the model. Remote code is never run,
and pickled weights are never opened.
"""

import hashlib
import json
import re
from collections.abc import Mapping
from dataclasses import dataclass, replace
from functools import cache
from pathlib import Path
from threading import Lock
from typing import TYPE_CHECKING, Any

from dsd_core.errors import ModelNotFound, UnsupportedModel
from dsd_core.model_settings import ModelSettings
from dsd_core.wire.hidden import DType
from dsd_engine.model.torch_support import TorchMissing, has_torch
from dsd_engine.pytorch import families
from dsd_engine.pytorch.import_lock import IMPORT_LOCK
from dsd_engine.pytorch.stored_model import StoredModel
from dsd_engine.pytorch.tokenizer import load_tokenizer
from dsd_engine.weights import toy_model
from dsd_engine.weights.hub.checkpoint_files import MERGE_ADAPTER, read_config
from dsd_engine.weights.hub.decoder_config import decoder_settings
from dsd_engine.weights.hub.file_stamp import file_stamp
from dsd_engine.weights.hub.fingerprint import fingerprint, sample_range, sampled_tensors
from dsd_engine.weights.hub.names import is_hub_id
from dsd_engine.weights.hub.repository import CONFIG, Directory, Repository, one_line, weight_files
from dsd_engine.weights.hub.safetensors_header import SAMPLE_BYTES, TensorShape
from dsd_engine.weights.hub.suggestions import known_models, sibling_model_directories, suggest_name
from dsd_engine.weights.lora.adapter import Adapter, open_adapter
from dsd_engine.weights.sharing.peer_repository import PeerRepository

if TYPE_CHECKING:
    from transformers import PretrainedConfig, PreTrainedTokenizerBase

    from dsd_engine.pytorch.runtime import TorchRuntime

VOLATILE_SETTINGS = frozenset({"transformers_version", "_name_or_path", "dtype", "torch_dtype", "use_cache"})
"""Settings that differ between copies of the same model, or that do not change what it computes."""

_QUERIES = re.compile(r"[\w.]*layers\.(\d{1,4})\.\w+\.(q_proj|q_b_proj|qkv_proj|query_key_value)\.weight")
"""Matches the name of a layer's query weights. It is strict because the name becomes part of a cache path."""


@dataclass(frozen=True, slots=True)
class ModelSource(StoredModel):
    """A resolved safetensors model. Implements `Model` for the PyTorch backend."""

    arithmetic = ""

    def with_settings(self, settings: ModelSettings) -> "ModelSource":
        """Return the model with settings that are in force. It must have none. Raises UnsupportedModel."""
        yarn = settings.yarn_for(self.architecture, self.config.max_position_embeddings)
        return replace(self, config=families.with_yarn(self.config, *yarn) if yarn else self.config, settings=settings)

    def runtime(self, device: str = "auto", dtype: str = "auto", states: DType | None = None) -> "TorchRuntime":
        """Bind the model to a PyTorch device and dtype. Raises UsageError if either is unavailable."""
        from dsd_engine.pytorch.runtime import TorchRuntime

        return TorchRuntime.choose(self, device, dtype, states)

    def tokenizer(self) -> "PreTrainedTokenizerBase":
        """Load the model's tokenizer with transformers. Raises ModelNotFound if it has no usable one."""
        from dsd_engine.chat.given_template import use_template  # Nodes need no Jinja.
        from dsd_engine.chat.template_fallback import with_template_fallback

        is_from_peers = isinstance((self.adapter or self).repository, PeerRepository)
        return use_template(with_template_fallback(load_tokenizer(self), is_from_peers=is_from_peers), self.settings.template)

    def generation_settings(self) -> Mapping[str, Any]:
        """Return the settings of generation_config.json, taking `eos_token_id` from the decoder's config if it is absent."""
        settings = self.text_files.generation()
        named = settings.get("eos_token_id")
        return settings | {"eos_token_id": self.config.eos_token_id if named is None else named}


def resolve(model: str) -> ModelSource:
    """Find a safetensors model by directory, hub id, ID@REVISION, or the name of an embedded model.

    Raises ModelNotFound, UnsupportedModel, or InvalidWeights if its safetensors files are missing or malformed.
    """
    name = toy_model.name_of(model)
    repository = Directory(toy_model.DIRECTORIES[name]) if name in toy_model.DIRECTORIES else _repository(model)
    if {Path(file).suffix for file in repository.files} & {".gguf", ".safetensors"} == {".gguf"}:
        raise ModelNotFound(f"{repository} has only GGUF weights", f"add a quantisation, as in {repository}:Q4_K_M")
    return open_repository(name, repository)


def open_repository(name: str, repository: Repository) -> ModelSource:
    """Open the checkpoint or the adapter in a repository. It raises like `resolve`."""
    if (adapter := open_adapter(repository)) is None:
        return _open_checkpoint(name, repository, read_config(repository))
    return _merged(_open_checkpoint(name, adapter.base, dict(adapter.config)), adapter)


def _merged(base: ModelSource, adapter: Adapter) -> ModelSource:
    """Return the model that results from merging an adapter into its base."""
    tensors = {**base.tensors, **{name: patch.stored for name, patch in adapter.patches.items()}}
    files = {**base.files, **{name: base.files[patch.source] for name, patch in adapter.patches.items() if not patch.is_saved}}
    return replace(base, tensors=tensors, files=files, manifest_hash=adapter.mark(base.manifest_hash), adapter=adapter)


def _open_checkpoint(name: str, repository: Repository, settings: dict[str, Any]) -> ModelSource:
    config = _text_config(settings, repository)
    shards = weight_files(repository)
    stamps = {file: file_stamp(repository.directory / file) for file in shards if not _is_pinned(repository, file)}
    headers = {file: repository.layout(file) for file in shards}
    files = {tensor: file for file, header in headers.items() for tensor in header}
    tensors = {tensor: shape for header in headers.values() for tensor, shape in header.items()}
    if any(".lora_A." in tensor for tensor in tensors):
        raise UnsupportedModel(f"{repository} has a LoRA adapter among its weights, which DSD cannot apply", MERGE_ADAPTER)
    sampled = _last_queries(tensors)
    sample = b"" if sampled is None else repository.beginning(files[sampled], sampled)
    manifest_hash = _manifest_hash(settings, tensors, sample)
    return ModelSource(name, config, tensors, files, repository, manifest_hash, _fingerprint(repository, files), stamps)


def sampled_ranges(repository: Repository) -> list[tuple[str, int, int]]:
    """Return the tensor name, file offset and length of each sample that opening a checkpoint reads."""
    tensors = {name: stored for file in weight_files(repository) for name, stored in repository.layout(file).items()}
    ranges = [(name, *sample_range(tensors[name].start, tensors[name].nbytes)) for name in sampled_tensors(tensors)]
    if (last := _last_queries(tensors)) is not None:
        ranges.append((last, tensors[last].start, min(SAMPLE_BYTES, tensors[last].nbytes)))
    return ranges


def _repository(model: str) -> Repository:
    try:
        path = Path(model).expanduser()
        is_directory, exists = path.is_dir(), path.exists()
    except RuntimeError:
        raise ModelNotFound(f"there is no user whose home is meant by {model[:100]!r}", "check the path") from None
    except (OSError, ValueError):  # a name too long for any file, or with a null byte in it
        raise ModelNotFound(f"{model[:100]!r} can be neither a directory nor an id", "check the spelling") from None
    if is_directory:
        return Directory(path)
    if exists or model.startswith((".", "/", "~")) or model.partition("@")[0].count("/") > 1:
        what_to_do = suggest_name(
            str(path), sibling_model_directories(path), "check the path, or give a hub id like Qwen/Qwen3-8B"
        )
        raise ModelNotFound(f"there is no model directory {model}", what_to_do)
    if not is_hub_id(model):
        what_to_do = suggest_name(model, known_models(model), "name a directory, or an id like Qwen/Qwen3-8B")
        raise ModelNotFound(f"the hub has no model {model[:100]!r}", what_to_do)
    from dsd_engine.weights.hub.remote import HubRepository

    return HubRepository.find(model)


def _is_pinned(repository: Repository, file: str) -> bool:
    """Return whether a hash list or a hub commit vouches for a file. A commit does not for a plain file in the cache."""
    if isinstance(repository, PeerRepository):
        return True
    return bool(repository.commit) and not ((repository.directory / file).is_file() and repository.checksum(file) is None)


def _text_config(settings: dict[str, Any], repository: Repository) -> "PretrainedConfig":
    """Build the text decoder's config. The architecture is checked first, so that unsupported ones never reach transformers."""
    families.require_supported(settings.get("model_type"))
    text_settings = decoder_settings(settings, str(repository))
    family = families.require_supported(text_settings["model_type"])
    if not has_torch():  # Checked this late so that nobody installs it for a misspelt or unsupported model.
        raise TorchMissing.for_model(str(repository))
    with IMPORT_LOCK:
        config = _build_config(text_settings, family, repository)
    families.require_servable(config)
    return config


def _build_config(settings: dict[str, Any], family: str, repository: Repository) -> "PretrainedConfig":
    from huggingface_hub.errors import StrictDataclassError
    from transformers import AutoConfig

    known = {name: value for name, value in settings.items() if name not in ("model_type", "auto_map")}
    try:
        config: PretrainedConfig = AutoConfig.for_model(family, **known)
    except (StrictDataclassError, ValueError, TypeError, KeyError, AttributeError) as error:
        raise UnsupportedModel(
            f"the {CONFIG} of {repository} does not describe a {family} model ({one_line(error)})", "correct it"
        ) from error
    return config


def _fingerprint(repository: Repository, files: Mapping[str, str]) -> str:
    """Fingerprint the tensors of `files`, which maps each tensor to its file."""
    layout, lock = cache(repository.layout), Lock()

    def read_sample(name: str) -> bytes:
        with lock:  # so that a header is parsed once, not once by each thread
            stored = layout(files[name])[name]
        return repository.sample(files[name], *sample_range(stored.start, stored.nbytes))

    return fingerprint(files, read_sample)


def _last_queries(tensors: Mapping[str, TensorShape]) -> str | None:
    """Return the name of the last layer's query weights, or None if there are none.

    They distinguish most fine-tunes: LoRA changes query weights, and partial fine-tuning usually trains the last layer.
    """
    queries = [(int(match[1]), name) for name in tensors if (match := _QUERIES.fullmatch(name))]
    return max(queries)[1] if queries else None


def _manifest_hash(settings: dict[str, Any], tensors: Mapping[str, TensorShape], sample: bytes) -> str:
    """Hash config.json, the tensor shapes and a weight sample.

    The raw file is used because a config object's defaults depend on the transformers version.
    """
    shapes = {name: [tensor.dtype, *tensor.shape] for name, tensor in tensors.items()}
    manifest = json.dumps([_stable(settings), shapes, sample.hex()], sort_keys=True, separators=(",", ":"))
    return hashlib.sha256(manifest.encode()).hexdigest()


def _stable(setting: Any) -> Any:
    if not isinstance(setting, dict):
        return setting
    return {name: _stable(value) for name, value in setting.items() if name not in VOLATILE_SETTINGS}
