"""A safetensors model as it is stored: its config, its tensors and their files. The torch backend loads spans from this."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from dsd_core.model_settings import ModelSettings
from dsd_engine.model.shape import ModelShape
from dsd_engine.pytorch import families
from dsd_engine.weights.hub.repository import Repository
from dsd_engine.weights.hub.safetensors_header import TensorShape
from dsd_engine.weights.hub.weights_id import weights_id
from dsd_engine.weights.lora.adapter import Adapter
from dsd_engine.weights.lora.text_files import TextFiles
from dsd_engine.weights.sharing.peer_repository import PeerRepository

if TYPE_CHECKING:
    from transformers import PretrainedConfig


@dataclass(frozen=True, slots=True)
class StoredModel:
    """The config, tensor index and hashes of a safetensors model, available before its weights are loaded."""

    name: str
    """The model name as the user gave it."""
    config: "PretrainedConfig"
    """The transformers config of the model's text decoder."""
    tensors: Mapping[str, TensorShape] = field(repr=False)
    files: Mapping[str, str] = field(repr=False)
    """The file that holds each tensor."""
    repository: Repository = field(repr=False)
    manifest_hash: str
    """Hex SHA-256 over config, tensors and some weights, equal for the same model on any machine."""
    fingerprint: str = ""
    """Hex SHA-256 over samples of every kind of tensor."""
    stamps: Mapping[str, str] = field(default_factory=dict, repr=False)
    """The `file_stamp` that each weight file had when it was fingerprinted, except those that the hub's checksums cover."""
    settings: ModelSettings = field(default_factory=ModelSettings)
    """The owner's settings. `config` reflects them, and `manifest_hash` does not."""
    adapter: Adapter | None = None
    """The LoRA adapter that is merged into the weights. `repository` and `files` are then those of its base."""

    @property
    def architecture(self) -> str:
        return str(self.config.model_type)

    @property
    def revision(self) -> str:
        return (self.adapter or self).repository.commit

    @property
    def weights_id(self) -> str:
        of_peers = [self.repository.identity] if isinstance(self.repository, PeerRepository) else []
        of_base = weights_id(self.repository.commit, self.stamps.values(), of_peers)
        return self.adapter.mark(of_base) if self.adapter else of_base

    @property
    def text_files(self) -> TextFiles:
        return TextFiles(self.repository, self.adapter.repository if self.adapter else None)

    @property
    def shape(self) -> ModelShape:
        sizes = self.num_layers, self.hidden_size, self.vocab_size, self.max_positions
        return ModelShape(self.manifest_hash, *sizes, self.fingerprint).with_settings(self.settings)

    @property
    def num_layers(self) -> int:
        return int(self.config.num_hidden_layers)

    @property
    def hidden_size(self) -> int:
        return int(self.config.hidden_size)

    @property
    def vocab_size(self) -> int:
        return int(self.config.vocab_size)

    @property
    def max_positions(self) -> int:
        """The model's maximum context length in tokens."""
        return families.max_positions(self.config)
