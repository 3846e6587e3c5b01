"""Layers that read an earlier layer's KV cache or sparse-attention choices, as in DeepSeek V4.1 and Mistral Large 4."""

import numpy as np
from numpy.typing import NDArray

from dsd_engine.weights.gguf.format import Value, damaged
from dsd_engine.weights.gguf.hyperparameters import Hyperparameters
from dsd_engine.weights.gguf.recurrent import COMPRESS_RATIOS

SOURCE_MAP = "attention.kv_source_map"
"""The layer whose KV cache each layer reads."""
KV_SOURCES, INDEX_SOURCES = "attention.kv_source_layers", "attention.indexer.source_layers"
"""The layers that store compressed keys, and that choose among them. A layer that compresses uses the latest of each."""
CANDIDATE_SOURCE = "attention.indexer.candidate_source_layer"
"""The layer that narrows the choice of all later indexers, or -1."""


def earliest_sources(model: Hyperparameters) -> NDArray[np.int64]:
    """Return the first layer that must be in the same span as each layer, [num_layers]. Usually that is the layer itself."""
    layers = np.arange(model.num_layers)
    if SOURCE_MAP in model.values:
        return model.by_layer(SOURCE_MAP)[: model.num_layers]
    if KV_SOURCES not in model.values:
        return layers
    latest = np.maximum.accumulate(layers * np.isin(layers, _integers(model, KV_SOURCES)))
    if (candidates := _candidate_source(model)) >= 0:
        latest = np.minimum(latest, candidates)
    return np.where(_ratios(model) > 0, latest, layers)


def renumbered_sources(model: Hyperparameters, span: range) -> dict[str, Value]:
    """Return the metadata that names source layers, counted from the first layer of `span`."""
    changes: dict[str, Value] = {}
    if SOURCE_MAP in model.values:
        changes[SOURCE_MAP] = (model.by_layer(SOURCE_MAP)[span.start : span.stop] - span.start).astype(np.uint32)
    for key in filter(model.values.__contains__, (KV_SOURCES, INDEX_SOURCES)):
        changes[key] = np.array([layer - span.start for layer in _integers(model, key) if layer in span], np.uint32)
    if (candidates := _candidate_source(model)) >= 0:
        changes[CANDIDATE_SOURCE] = np.int32(candidates - span.start if candidates in span else -1)
    return changes


def compressed_rows(model: Hyperparameters) -> NDArray[np.float64]:
    """Return the compressed keys that each layer stores per token, [num_layers]."""
    is_source = np.isin(np.arange(model.num_layers), _integers(model, KV_SOURCES))
    return np.asarray(is_source / np.maximum(1, _ratios(model)))


def _candidate_source(model: Hyperparameters) -> int:
    layer = model.values.get(CANDIDATE_SOURCE)
    return layer if type(layer) is int and layer < model.num_layers else -1


def _ratios(model: Hyperparameters) -> NDArray[np.int64]:
    return np.array(_integers(model, COMPRESS_RATIOS, least=model.num_layers)[: model.num_layers], np.int64)


def _integers(model: Hyperparameters, name: str, least: int = 0) -> list[int]:
    value = model.values.get(name)
    if not isinstance(value, np.ndarray) or value.dtype.kind not in "iu" or len(value) < least:
        raise damaged(model.file, f"its {model.key(name)} is not a complete list of integers")
    return list(value.astype(np.int64).tolist())
