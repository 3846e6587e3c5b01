"""Typed access to the architecture's hyperparameters in GGUF metadata, by key without the architecture prefix."""

from collections.abc import Mapping
from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray

from dsd_core.errors import InvalidWeights, UnsupportedModel
from dsd_engine.weights.gguf.format import Header, Value, damaged, decode

UNPREFIXED = ("xielu.",)
"""Prefixes of activation function keys, which GGUF stores without the architecture prefix."""
MAX_NUMBER = 2**32 - 1
"""The largest integer hyperparameter. llama.cpp reads them as uint32, and larger ones would overflow the size estimates."""


@dataclass(frozen=True, slots=True)
class Hyperparameters:
    architecture: str
    values: Mapping[str, Value]
    stored: Mapping[str, bytes]
    """The encoded hyperparameters, under their full GGUF keys."""
    file: str
    """The file's name for error messages."""

    @classmethod
    def of(cls, header: Header, file: str) -> "Hyperparameters":
        """Extract the hyperparameters from a GGUF header.

        Raises InvalidWeights if it names no architecture, and UnsupportedModel for a projector, adapter or importance matrix.
        """
        architecture = header.value("general.architecture")
        if not isinstance(architecture, str):
            raise InvalidWeights(f"{file} does not specify its architecture", "name the file of a whole model")
        if header.value("general.type") == "adapter":
            base = f"{header.value('general.base_model.0.name') or 'another model'!r:.100}"
            remedy = "merge them with llama.cpp's llama-export-lora, and name that file"
            raise UnsupportedModel(f"{file} is an adapter of {base}, which DSD cannot apply", remedy)
        if architecture == "controlvector":
            raise UnsupportedModel(f"{file} is a control vector, which DSD cannot apply", "name the model's own file")
        if architecture == "clip" or header.value("general.type") in ("mmproj", "imatrix"):
            raise UnsupportedModel(f"{file} is a projector or importance matrix", "name the model's own file")
        stored = {key: value for key, value in header.metadata.items() if key.startswith((f"{architecture}.", *UNPREFIXED))}
        values = {key.removeprefix(f"{architecture}."): decode(value) for key, value in stored.items()}
        return cls(architecture, values, stored, file)

    def key(self, name: str) -> str:
        """Return the full GGUF metadata key of a hyperparameter."""
        return name if name.startswith(UNPREFIXED) else f"{self.architecture}.{name}"

    @property
    def num_layers(self) -> int:
        """The number of decoder layers, excluding the multi-token prediction layers that `block_count` includes."""
        return self.stored_layers - self.number("nextn_predict_layers", 0)

    @property
    def stored_layers(self) -> int:
        return self.number("block_count")

    def number(self, name: str, default: int | None = None) -> int:
        """Return a non-negative integer hyperparameter. Raises InvalidWeights if it is invalid, or missing without a default.
        """
        value = self.values.get(name, default)
        if type(value) is not int or value < 0:
            raise damaged(self.file, f"its {self.key(name)} is {'missing' if value is None else 'not a natural number'}")
        if value > MAX_NUMBER:
            raise damaged(self.file, f"its {self.key(name)} is too large")
        return value

    def fraction(self, name: str, default: float) -> float:
        value = self.values.get(name, default)
        if isinstance(value, int | float):
            return float(value)
        raise damaged(self.file, f"its {self.key(name)} is not a number")

    def by_layer(self, name: str, default: int | None = None) -> NDArray[np.int64]:
        """Return a hyperparameter as an array [stored_layers], broadcasting it if the file stores a scalar."""
        value = self.values.get(name)
        if not isinstance(value, np.ndarray):
            return np.full(self.stored_layers, self.number(name, default))
        if len(value) != self.stored_layers or value.dtype.kind not in "iub":
            raise damaged(self.file, f"its {self.key(name)} does not have one number for each layer")
        return value.astype(np.int64)
