"""Provide a GGUF model as a single local file, for programs that cannot load spans."""

from collections.abc import Mapping
from pathlib import Path

from dsd_engine.llama_cpp.model import WEIGHT_LAYOUT_KEYS, GgufModel
from dsd_engine.weights.gguf.format import Value, encode, lay_out


def write_whole(model: GgufModel, path: Path, overrides: Mapping[str, Value] | None = None) -> Path:
    """Write the model with its metadata and tokenizer to `path`, joining the parts of a split file.

    `overrides` adds or replaces metadata.
    """
    weights = model.weights
    places = {key: place for key, place in weights.header.places.items() if not key.startswith(WEIGHT_LAYOUT_KEYS)}
    beginning = weights.file.beginning(max(place.stop for place in places.values()))
    metadata = {key: beginning[place.start : place.stop] for key, place in places.items()}
    layout = lay_out(metadata | {key: encode(value) for key, value in (overrides or {}).items()}, weights.tensors)
    with path.open("wb") as file:
        file.write(layout.header)
        for name, tensor in layout.tensors.items():
            file.seek(tensor.start)
            file.writelines(weights.pieces(name))
        file.truncate(layout.nbytes)
    return path
