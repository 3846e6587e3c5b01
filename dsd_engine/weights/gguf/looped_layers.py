"""Models that run a range of their layers several times for each token, as Inkling 2 Mini does.

Every further run of a layer has a KV cache and a recurrent state of its own. llama.cpp appends these runs to the model's
layers, so their memory lies on the device of the last layer. If a looped layer lay on another, each pass would copy its
cache there, and lose flash attention.
"""

from collections.abc import Sequence

from dsd_engine.weights.gguf.format import damaged
from dsd_engine.weights.gguf.hyperparameters import Hyperparameters

MAX_LAYER_RUNS = 512
"""llama.cpp's limit on the layers and their further runs together."""


def repeated_layers(model: Hyperparameters) -> list[int]:
    """Return the layer of each further run. Raises InvalidWeights if the loop does not fit the model."""
    if "loop.count" not in model.values:
        return []
    start, stop, runs = (model.number(f"loop.{key}") for key in ("start", "end", "count"))
    is_in_model = start < stop <= model.num_layers
    if not (is_in_model and runs and model.num_layers + (runs - 1) * (stop - start) <= MAX_LAYER_RUNS):
        raise damaged(model.file, f"its loop of {runs} runs over layers {start}:{stop} is impossible")
    return [*range(start, stop)] * (runs - 1)


def with_repeats(layer_bytes: Sequence[int], repeated: Sequence[int]) -> list[int]:
    """Return each layer's cache bytes, with those of the `repeated` layers' further runs added to the last."""
    return [*layer_bytes[:-1], layer_bytes[-1] + sum(layer_bytes[layer] for layer in repeated)]
