"""A resolved GGUF model: its shape, hashes, tokenizer and llama.cpp runtime."""

import hashlib
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

import numpy as np
from huggingface_hub import constants

from dsd_core.errors import InvalidWeights, ModelNotFound, UnsupportedModel
from dsd_core.model_settings import MAX_TEMPLATE_BYTES, ModelSettings
from dsd_core.speculation.audit import MIXTURE, QUANTISED
from dsd_core.system import atomic_file
from dsd_core.system.storage_errors import OTHER_HOME, cannot_store
from dsd_engine.chat.generation_settings import UNSUPPORTED_SETTINGS
from dsd_engine.llama_cpp.ipc.process import OwnHandler
from dsd_engine.llama_cpp.runtime import GgufRuntime, require_dtype
from dsd_engine.model.interface import Tokenizer
from dsd_engine.model.shape import ModelShape
from dsd_engine.weights.gguf.conversion.file import ConvertedFile
from dsd_engine.weights.gguf.cuts import Cutter
from dsd_engine.weights.gguf.format import TYPES_SINCE_1_0, decode, lay_out
from dsd_engine.weights.gguf.hyperparameters import MAX_NUMBER, Hyperparameters
from dsd_engine.weights.gguf.local_file import LocalFile
from dsd_engine.weights.gguf.quantisation import quantisation_name
from dsd_engine.weights.gguf.rope_scaling import max_positions, require_yarn
from dsd_engine.weights.gguf.weights import Weights
from dsd_engine.weights.hub.checkpoint_files import missing_tokenizer
from dsd_engine.weights.hub.checksums import blob_checksum
from dsd_engine.weights.hub.file_stamp import file_stamp
from dsd_engine.weights.hub.fingerprint import sample_range, sampled_tensors
from dsd_engine.weights.hub.repair import how_to_repair
from dsd_engine.weights.hub.weights_id import weights_id

SAMPLE_BYTES = 1 << 14
"""Bytes of the last layer's query weights that the manifest hash covers."""
SUPPRESS_TOKENS = "tokenizer.ggml.suppress_tokens"
END_TOKENS = "tokenizer.ggml.eos_token_ids"
"""The key that lists further tokens which end a completion, in `overrides` and in Ollama's files."""


@dataclass(frozen=True, slots=True)
class GgufModel:
    """A GGUF model of a supported architecture. Implements `Model` for the llama.cpp backend."""

    name: str
    """The model name as the user gave it."""
    shape: ModelShape
    weights: Weights = field(repr=False)
    cutter: Cutter = field(repr=False)
    revision: str = ""
    weights_id: str = ""
    is_from_peers: bool = False
    """Whether its header came from peers, and so was chosen by the swarm's founder rather than by this user."""
    overrides: Mapping[str, bytes] = field(default_factory=dict, repr=False)
    """Encoded metadata that replaces the file's own chat template, sampling defaults or tokenizer settings."""
    left_out: tuple[str, ...] = ()
    """A phrase for each part of the named model that changes its answers, and that is not applied."""

    @classmethod
    def of(cls, name: str, weights: Weights, revision: str = "") -> "GgufModel":
        """Validate GGUF weights and derive the model's shape and hashes. Raises InvalidWeights or UnsupportedModel."""
        model = Hyperparameters.of(weights.header, str(weights.file))
        weights.require_layers(max(0, model.num_layers))  # MTP layers may be in a file of their own
        cutter = Cutter(model, weights.tensors)
        width, _ = weights.tensors["token_embd.weight"].shape
        if width != model.number("embedding_length"):
            cause = f"{weights.file} has an embedding width that contradicts its metadata"
            raise InvalidWeights(cause, how_to_repair(weights.file))
        sizes = model.num_layers, cutter.hidden_size, cutter.vocab_size, max_positions(model)
        quantisation = quantisation_name(weights.header.value("general.file_type"), weights.tensors.values())
        shape = ModelShape(_manifest_hash(model, weights), *sizes, weights.fingerprint(), quantisation)
        return cls(name, shape, weights, cutter, revision, _weights_id(weights, revision))

    @property
    def architecture(self) -> str:
        return self.cutter.model.architecture

    @property
    def arithmetic(self) -> str:
        return MIXTURE if self.cutter.model.by_layer("expert_count", 0).any() else QUANTISED

    def with_settings(self, settings: ModelSettings) -> "GgufModel":
        """Return the model with settings that are in force. It must have none. Raises UnsupportedModel."""
        shape, model = self.shape.with_settings(settings), self.cutter.model
        if yarn := settings.yarn_for(self.architecture, model.number("context_length")):
            require_yarn(model, self.weights.places)
            shape = replace(shape, max_positions=min(int(yarn[0] * yarn[1]), MAX_NUMBER))
        return replace(self, shape=shape)

    def runtime(self, device: str = "auto", dtype: str = "auto", own_handler: OwnHandler | None = None) -> GgufRuntime:
        require_dtype(dtype)
        return replace(GgufRuntime.on(device, self.shape, self.weights, self.cutter, own_handler), name=self.name)

    def sampled_ranges(self) -> list[tuple[str, int, int]]:
        """Return the tensor name, file offset and length of each sample that `of` reads."""
        tensors, last = self.weights.tensors, _manifest_tensor(self.cutter.model, self.weights)
        ranges = [(name, *sample_range(tensors[name].start, tensors[name].nbytes)) for name in sampled_tensors(tensors)]
        return [*ranges, (last, tensors[last].start, min(SAMPLE_BYTES, tensors[last].nbytes))]

    def vocabulary_file(self) -> Path:
        """Return a local GGUF file with the model's metadata and tokenizer. It may contain no tensors."""
        file = self.weights.file
        has_new_type = any(tensor.type in TYPES_SINCE_1_0 for tensor in self.weights.tensors.values())
        if isinstance(file, LocalFile) and not (self.overrides or has_new_type):  # An older llama.cpp would not open it.
            return file.path
        return write_vocabulary(self.weights, self.overrides)

    def tokenizer(self) -> Tokenizer:
        from dsd_engine.chat.given_template import use_template  # Nodes need no Jinja.

        return use_template(self._own_tokenizer(), self.shape.settings.template)

    def _own_tokenizer(self) -> Tokenizer:
        if self.weights.header.value("tokenizer.ggml.model") in (None, "none"):
            if isinstance(self.weights.file, ConvertedFile):
                raise missing_tokenizer(self.name)
            raise ModelNotFound(f"{self.name} comes without a tokenizer", "choose another conversion of the model")
        from dsd_engine.llama_cpp.tokenizer.vocabulary import TEMPLATE, load_vocabulary

        stored: dict[str, range | bytes] = {**self.weights.header.places, **self.overrides}
        templates = (value for key, value in stored.items() if key.startswith(TEMPLATE))
        if self.is_from_peers and max(map(len, templates), default=0) > MAX_TEMPLATE_BYTES:
            too_long = f"a chat template of more than {MAX_TEMPLATE_BYTES} bytes"
            raise UnsupportedModel(f"{self.weights.file} has {too_long}", "name your own copy of the model with --model")
        return load_vocabulary(self.vocabulary_file(), is_from_peers=self.is_from_peers)

    def generation_settings(self) -> Mapping[str, Any]:
        from dsd_engine.llama_cpp.tokenizer.vocabulary import generation_settings

        settings, file, header = generation_settings(self.vocabulary_file()), self.weights.file, self.weights.header
        overriding = np.ravel(decode(self.overrides[END_TOKENS])).tolist() if END_TOKENS in self.overrides else []
        listed = [*self._token_list(END_TOKENS), *self._token_list("tokenizer.ggml.eot_token_id"), *overriding]
        ends = [token for token in listed if type(token) is int and 0 <= token < self.shape.vocab_size]
        stated = file.generation if isinstance(file, ConvertedFile) else {}
        unsupported = {name: stated.get(name, header.value(f"general.sampling.{name}")) for name in UNSUPPORTED_SETTINGS}
        return {
            **{name: value for name, value in unsupported.items() if value is not None and not isinstance(value, np.ndarray)},
            **settings,
            "eos_token_id": sorted({*settings["eos_token_id"], *ends}),
            **({"suppress_tokens": self._token_list(SUPPRESS_TOKENS)} if SUPPRESS_TOKENS in header.places else {}),
        }

    def _token_list(self, key: str) -> list[Any]:
        """Read the unchecked token ids of a key from the header, since llama.cpp does not export arrays. It may be absent."""
        if (place := self.weights.header.places.get(key)) is None:
            return []
        return list(np.ravel(decode(self.weights.file.beginning(place.stop)[place.start : place.stop])).tolist())


def _weights_id(weights: Weights, revision: str) -> str:
    stamps, others = [], []
    adapter = weights.file.adapter if isinstance(weights.file, ConvertedFile) else None
    for part in weights.files:
        for file in part.checkpoint_files if isinstance(part, ConvertedFile) else [part]:
            if not isinstance(file, LocalFile):
                others.append(file.identity)
            elif (revision or adapter) and (checksum := blob_checksum(file.path)):
                others.append(checksum)
            else:
                stamps.append(file.stamp or file_stamp(file.path))
    if adapter:  # Its commit does not pin its base.
        return adapter.mark(weights_id(adapter.base.commit, stamps, others))
    return weights_id(revision, stamps, others)


def _manifest_hash(model: Hyperparameters, weights: Weights) -> str:
    """Hash the hyperparameters, tensor shapes and a weight sample. Location, titles and tokenizer do not affect the hash."""
    manifest = hashlib.sha256(model.architecture.encode())
    for key, stored in sorted(model.stored.items()):
        manifest.update(f"\n{key} {stored.hex()}".encode())
    for name, tensor in sorted(weights.tensors.items()):
        manifest.update(f"\n{name} {tensor.type} {tensor.shape}".encode())
    manifest.update(weights.sample(_manifest_tensor(model, weights), SAMPLE_BYTES))
    return manifest.hexdigest()


def _manifest_tensor(model: Hyperparameters, weights: Weights) -> str:
    """Name the last layer's query weights: LoRA changes them, and partial fine-tuning usually trains the last layer."""
    last = f"blk.{model.num_layers - 1}."
    queries = (f"{last}{name}.weight" for name in ("attn_q", "attn_qkv", "attn_q_b"))
    found = [name for name in queries if name in weights.places] or [
        min(name for name in weights.places if name.startswith(last))
    ]
    return found[0]


WEIGHT_LAYOUT_KEYS = ("split.", "general.alignment")


def write_vocabulary(weights: Weights, overrides: Mapping[str, bytes] | None = None) -> Path:
    """Cache a metadata-only GGUF file, named by its SHA-256, and return its path. Raises StorageFull if writing fails."""
    places = {key: place for key, place in weights.header.places.items() if not key.startswith(WEIGHT_LAYOUT_KEYS)}
    beginning = weights.file.beginning(max(place.stop for place in places.values()))
    metadata = {key: beginning[place.start : place.stop] for key, place in places.items()}
    content = lay_out({**metadata, **(overrides or {})}, {}).header
    path = Path(constants.HF_HOME, "dsd", "vocabularies", f"{hashlib.sha256(content).hexdigest()}.gguf")
    try:
        if not path.exists() or path.read_bytes() != content:
            atomic_file.replace(path, content)
    except OSError as error:
        raise cannot_store("the vocabulary", path.parent, error, OTHER_HOME) from error
    return path
