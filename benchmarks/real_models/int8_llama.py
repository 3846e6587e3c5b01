"""A whole Llama with 8-bit weights, for large batches on a CPU, where FBGEMM multiplies several times as fast as llama.cpp.

Activations get 7 bits. Inputs and weights are rotated first, which spreads their outliers (QuaRot, arXiv 2404.00456).
"""

import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from functools import cache
from typing import Any

import torch
from torch.nn import functional
from transformers import AutoModelForCausalLM

from dsd_core.errors import UnsupportedModel
from dsd_core.model.interface import Output, TreeRows

ROTATION_BLOCK = 64
"""A rotation is the Kronecker product of one of this size and one of the rest, which costs a few percent of the product."""


@cache
def _rotation(size: int) -> torch.Tensor:
    """Return the Hartley matrix [size, size], which is orthogonal and has no large entry."""
    fourier: torch.Tensor = torch.fft.fft(torch.eye(size), norm="ortho")
    return fourier.real - fourier.imag


def _rotated(rows: torch.Tensor) -> torch.Tensor:
    blocks = rows.reshape(len(rows), -1, math.gcd(ROTATION_BLOCK, rows.shape[1]))
    return (_rotation(blocks.shape[1]) @ (blocks @ _rotation(blocks.shape[2]))).flatten(1)


class _Linear:
    """Linear layers that share their input, as one product."""

    def __init__(self, *layers: torch.nn.Linear) -> None:
        weight = _rotated(torch.cat([layer.weight for layer in layers]).float())
        scales, zeros = weight.abs().amax(1) / 127, torch.zeros(len(weight), dtype=torch.long)
        self._packed = torch.ops.quantized.linear_prepack(torch.quantize_per_channel(weight, scales, zeros, 0, torch.qint8))
        self._widths = [layer.out_features for layer in layers]

    def __call__(self, rows: torch.Tensor) -> Sequence[torch.Tensor]:
        rows = _rotated(rows)
        # FBGEMM has one scale per batch. Rows that all end at 1 get their own.
        scales = rows.abs().amax(1, keepdim=True)
        product = torch.ops.quantized.linear_dynamic(rows.div_(scales), self._packed, True)
        return torch.split(product.mul_(scales), self._widths, 1)


@dataclass(frozen=True, slots=True)
class _KvCache:
    """The tree token with the id n has the slot n - 1."""

    states: torch.Tensor
    """[layers, 2, KV heads, slots, head size]."""
    ancestors: torch.Tensor
    """[slots + 1, slots]: for each tree id, 0 at the slots that it attends to, and -inf elsewhere."""

    def close(self) -> None:
        """Do nothing: the tensors are garbage-collected."""


class Int8Llama:
    """The part of `Span` that `Batcher` uses, for a safetensors model. Raises UnsupportedModel."""

    @torch.inference_mode()
    def __init__(self, name: str) -> None:
        model: Any = AutoModelForCausalLM.from_pretrained(name, dtype="auto", use_safetensors=True)
        config = model.config
        if config.model_type != "llama" or config.attention_bias or config.mlp_bias:
            raise UnsupportedModel(f"--int8 computes only Llama models, and {name} is not one; leave it out")
        self._config, self._head = config, _Linear(model.lm_head)
        self._embed, self._rope, self._norm = model.model.embed_tokens, model.model.rotary_emb, model.model.norm
        self._layers = [
            (
                layer.input_layernorm,
                _Linear(layer.self_attn.q_proj, layer.self_attn.k_proj, layer.self_attn.v_proj),
                _Linear(layer.self_attn.o_proj),
                layer.post_attention_layernorm,
                _Linear(layer.mlp.gate_proj, layer.mlp.up_proj),
                _Linear(layer.mlp.down_proj),
            )
            for layer in model.model.layers
        ]

    def reserve(self, slots: int) -> _KvCache:
        states = torch.empty(len(self._layers), 2, self._config.num_key_value_heads, slots, self._config.head_dim)
        return _KvCache(states, torch.full((slots + 1, slots), -math.inf))

    def copy(self, source: _KvCache, line: range, slots: int) -> _KvCache:
        """Return a new KV cache that begins with the first `len(line)` tokens of `source`."""
        copied, count = self.reserve(slots), len(line)
        copied.states[..., :count, :] = source.states[..., :count, :]
        copied.ancestors[: count + 1, :count] = source.ancestors[: count + 1, :count]
        return copied

    @torch.inference_mode()
    def compute(self, batch: Sequence[TreeRows]) -> Iterator[Sequence[Output]]:
        """Compute one pass. Each session's ids must continue its earlier ones without a gap."""
        for rows in batch:
            for node, parent in zip(rows.ids.tolist(), rows.parents.tolist(), strict=True):
                _kv_cache(rows).ancestors[node] = _kv_cache(rows).ancestors[parent]
                _kv_cache(rows).ancestors[node, node - 1] = 0
        sizes = [len(rows.ids) for rows in batch]
        hidden = self._embed(torch.cat([torch.tensor(rows.tokens) for rows in batch])).float()
        cos, sin = self._rope(hidden, torch.cat([torch.tensor(rows.positions) for rows in batch])[None])
        half = self._config.head_dim // 2
        sin[..., :half] *= -1
        for layer, (attention_norm, qkv, out, mlp_norm, gate_up, down) in enumerate(self._layers):
            projected = qkv(attention_norm(hidden))
            query, key, value = (each.view(len(each), -1, self._config.head_dim).transpose(0, 1) for each in projected)
            query, key = (each * cos + each.roll(half, -1) * sin for each in (query, key))
            queries, new = torch.split(query[None], sizes, 2), torch.split(torch.stack([key, value]), sizes, 2)
            attended = torch.cat([_attend(layer, *session) for session in zip(batch, queries, new, strict=True)], 2)
            hidden += out(attended[0].transpose(0, 1).flatten(1))[0]
            gate, up = gate_up(mlp_norm(hidden))
            hidden += down(functional.silu(gate) * up)[0]
        asked = torch.cat([own[list(rows.asked)] for rows, own in zip(batch, hidden.split(sizes), strict=True)])
        logits = self._head(self._norm(asked))[0] if len(asked) else asked
        yield [Output(None, own.numpy()) for own in torch.split(logits, [len(rows.asked) for rows in batch])]

    def close(self) -> None:
        """Do nothing: the tensors are garbage-collected."""


def _kv_cache(rows: TreeRows) -> _KvCache:
    assert isinstance(rows.kv_cache, _KvCache)
    return rows.kv_cache


def _attend(layer: int, rows: TreeRows, query: torch.Tensor, new: torch.Tensor) -> torch.Tensor:
    """Store keys and values [2, KV heads, rows, head size], and attend from `query` [1, heads, rows, head size]."""
    first, last = int(rows.ids[0]), int(rows.ids[-1])
    states = _kv_cache(rows).states[layer, :, :, :last]
    states[:, :, first - 1 :] = new
    mask = _kv_cache(rows).ancestors[first : last + 1, :last]
    return functional.scaled_dot_product_attention(query, states[:1], states[1:], mask, enable_gqa=True)
