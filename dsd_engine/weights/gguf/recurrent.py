"""Which layers of a hybrid model are recurrent, and the size of their state, from a GGUF header."""

import re
from collections.abc import Iterable

import numpy as np
from numpy.typing import NDArray

from dsd_engine.weights.gguf.hyperparameters import Hyperparameters

SEQUENCES_PER_SESSION = 2
"""The recurrent states that a session computes with: one for committed tokens, and one for drafts."""
MAX_CHECKPOINTS = 6
"""The states that a session keeps in host memory: three near the end of its conversation, one after its system prompt, and
two for long messages and edits. With states of 150 MiB, that is 900 MiB across the pipeline."""
STATES_PER_SESSION = 6
"""The states that a session reserves on a GPU with its own memory. Those beyond its sequences are room for snapshots. They
also stand in for its checkpoints, so that the KV cache budget bounds those of all cached prefixes."""
MAX_SNAPSHOTS = 4
"""The drafts of one frame that a stage can take back without a replay, if it has the memory. Each costs a state per sequence,
and a fifth would make rounds about 2 % faster."""

COMPRESS_RATIOS = "attention.compress_ratios"
INDEXED_RATIO = 4
"""The compression ratio of the layers that have a sparse-attention indexer."""

_RECURRENT_TENSOR = re.compile(r"blk\.(\d+)\.(ssm_|shortconv|attn_post_conv)")
_ATTENTION_TENSOR = re.compile(r"blk\.(\d+)\.attn_output")


def reserved_states(*, is_in_host: bool) -> int:
    """Return the states that a session reserves beside its KV cache, which may lie in the same memory as its checkpoints."""
    return SEQUENCES_PER_SESSION + MAX_CHECKPOINTS if is_in_host else STATES_PER_SESSION


def recurrent_layers(model: Hyperparameters, tensors: Iterable[str]) -> NDArray[np.bool_]:
    """Return a mask [stored_layers] of the state-space, linear-attention and convolution layers."""
    return _layers_with(_RECURRENT_TENSOR, model, tensors)


def attention_layers(model: Hyperparameters, tensors: Iterable[str]) -> NDArray[np.bool_]:
    """Return a mask [stored_layers] of the layers with a KV cache. A hybrid may also have layers with only an MLP."""
    recurrent = recurrent_layers(model, tensors)
    if not recurrent.any():
        return np.arange(model.stored_layers) < model.stored_layers - model.number("attention.shared_kv_layers", 0)
    return _layers_with(_ATTENTION_TENSOR, model, tensors) & (model.by_layer("attention.head_count_kv", 1) > 0)


def state_bytes(model: Hyperparameters, recurrent: NDArray[np.bool_], kv_elements: int) -> list[int]:
    """Return the bytes of one sequence's state in each layer, [stored_layers]. llama.cpp stores it in float32.

    `kv_elements` is the size of a token's KV cache in the widest layer.
    """
    history = model.number("ssm.conv_kernel", 4) - 1
    if taps := model.number("shortconv.l_cache", 0):
        channels = model.number("embedding_length")
        if model.architecture.startswith("inkling2"):  # It convolves keys, values, and the outputs of attention and the MLP.
            channels = 2 * channels + kv_elements
        elements = (taps - 1) * channels
    elif head_dim := model.number("kda.head_dim", 0):
        elements = int(model.by_layer("attention.head_count").max()) * head_dim * (head_dim + 3 * history)
    else:
        inner, state, groups = (model.number(f"ssm.{key}", 0) for key in ("inner_size", "state_size", "group_count"))
        elements = inner * state + history * (inner + 2 * groups * state)
    return [4 * elements if is_recurrent else 0 for is_recurrent in recurrent]  # A peer's header can overflow an int64.


def _layers_with(pattern: re.Pattern[str], model: Hyperparameters, tensors: Iterable[str]) -> NDArray[np.bool_]:
    return np.isin(np.arange(model.stored_layers), [int(match[1]) for name in tensors if (match := pattern.match(name))])
