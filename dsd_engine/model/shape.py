"""The dimensions and hashes of a model, on which all of its stages agree."""

from dataclasses import dataclass, field, replace

from dsd_core.model_settings import ModelSettings, toggle_settings


@dataclass(frozen=True, slots=True)
class ModelShape:
    """A model's dimensions and hashes, derived from its files and identical on every machine."""

    manifest_hash: str
    """Hex SHA-256 over the config, tensor shapes and a weight sample. Equal hashes imply equal dimensions."""
    num_layers: int
    hidden_size: int
    vocab_size: int
    max_positions: int
    """The model's maximum context length in tokens."""
    fingerprint: str = ""
    """Hex SHA-256 over samples of every kind of tensor, which tells fine-tunes apart; "" if unknown."""
    quantisation: str = field(default="", compare=False)
    """The quantisation's display name, such as "Q4_K_M". Empty if each node chooses the dtype of its weights."""
    settings: ModelSettings = field(default=ModelSettings(), compare=False)
    """The owner's settings that are in force. They are mixed into `manifest_hash`."""

    @property
    def files_hash(self) -> str:
        """The manifest hash without settings. It names what is stored of a model, so that they never cost a download."""
        return toggle_settings(self.manifest_hash, str(self.settings))

    def with_settings(self, settings: ModelSettings) -> "ModelShape":
        return replace(self, manifest_hash=toggle_settings(self.files_hash, str(settings)), settings=settings)

    def size_relative_to(self, other: "ModelShape") -> float:
        """Estimate this model's compute per token as a share of the other's. A layer's grows with the square of its width."""
        return self.num_layers * self.hidden_size**2 / (other.num_layers * other.hidden_size**2)
