"""Which decode passes of a model get a CUDA graph, and the memory that the graphs take. Both follow from the config alone."""

from dataclasses import replace
from typing import Any

import torch

from dsd_core.planning.memory.model_parts import ModelParts
from dsd_engine.pytorch import experts
from dsd_engine.pytorch.families import family_of, fixed_positions, kv_layer, kv_shape

ROW_COUNTS = (1, 2, 4, 8, 16, 32, 64)
"""The sizes of the graphs. A pass is padded to the next one, which costs a GPU little while it waits for the weights."""
FIXED_BYTES = 64 << 20
"""cuBLAS's workspace for the capturing stream, which has up to 32 MiB, and the unused ends of the allocator's segments."""
PIECE_BYTES = 128 << 10
"""The driver's memory for one piece of a graph, which is about one layer."""
LIVE_TENSORS = 4
"""The most tensors as wide as the MLP and the hidden states together that a layer holds at once, counted in float32."""


def has_graphs(device: torch.device) -> bool:
    """Return whether the device is an NVIDIA GPU. PyTorch calls AMD's GPUs `cuda` too, but none of them has been tried."""
    return device.type == "cuda" and not torch.version.hip


def why_eager(config: Any) -> str:
    """Return why no pass of this model can be captured, or "" if they can."""
    if family_of(config).has_latent_attention:
        return "latent attention expands the whole KV cache in every pass"
    if fixed_positions(config) is not None:
        return "its RoPE reads the positions back from the GPU"
    return ""


def row_counts(config: Any, dtype: torch.dtype) -> tuple[int, ...]:
    """Return the sizes of the model's graphs. A mixture has only those for which its experts need no help from the host."""
    if why_eager(config):
        return ()
    return tuple(rows for rows in ROW_COUNTS if experts.is_batched(rows, rows * _copied_bytes(config, dtype)))


def describe(config: Any, dtype: torch.dtype, device: torch.device) -> str:
    """Return one line on the passes that replay a graph; "" on a device without graphs."""
    if not has_graphs(device):
        return ""
    if cause := why_eager(config):
        return f"this {config.model_type} model stays eager, which slows decoding: {cause}"
    return f"passes of up to {max(row_counts(config, dtype))} rows replay a graph"


def with_graphs(parts: ModelParts, config: Any, dtype: torch.dtype) -> ModelParts:
    """Add the graphs' memory to a model's parts.

    Each graph keeps the tensors that cross its breaks, which count as their layer's. All share one pool for the rest.
    """
    counts = row_counts(config, dtype)
    if not counts:
        return parts
    layers = []
    for layer, own in enumerate(parts.layers):
        kept = sum(counts) * _crossing_values(config, layer) * dtype.itemsize + len(counts) * PIECE_BYTES
        layers.append(replace(own, weights=own.weights + kept))
    widths = config.hidden_size + max(config.per_layer_config[layer].intermediate_size for layer in range(len(layers)))
    pool = max(counts) * (LIVE_TENSORS * widths * torch.float32.itemsize + 2 * _copied_bytes(config, dtype))
    return replace(parts, layers=tuple(layers), common_bytes=parts.common_bytes + FIXED_BYTES + pool)


def _crossing_values(config: Any, layer: int) -> int:
    """Return one row's values in a layer's queries, keys, values and output, and in a fused projection that they keep alive."""
    kv_heads, dim, _ = kv_shape(config, kv_layer(config, layer))
    return 3 * (int(config.num_attention_heads) + kv_heads) * dim


def _copied_bytes(config: Any, dtype: torch.dtype) -> int:
    """Return the bytes of the gate and up projections that `batched_mm` copies for one row; 0 for a dense model."""
    chosen = getattr(config, "num_experts_per_tok", None) or getattr(config, "top_k_experts", None) or 0
    width = getattr(config, "moe_intermediate_size", None) or config.intermediate_size
    return int(chosen * 2 * width * config.hidden_size * dtype.itemsize)
