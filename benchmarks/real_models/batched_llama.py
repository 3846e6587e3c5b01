"""A whole Llama for large batches on a CPU, where PyTorch's kernels multiply several times as fast as llama.cpp's.

`bf16` keeps the checkpoint's weights, and is fast only with AMX. `int8` gives weights 8 bits and activations 7, after a
rotation that spreads their outliers (QuaRot, arXiv 2404.00456).
"""

import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from functools import cache
from typing import Any, Literal, cast

import torch
from torch.nn import functional
from transformers import AutoModelForCausalLM

from dsd_core.errors import UnsupportedModel
from dsd_engine.model.interface import Output, TreeRows

ROTATION_BLOCK = 64
"""A rotation is the Kronecker product of one of this size and one of the rest, which costs a few percent of the product."""
ROW_BLOCK = 8
"""bfloat16 products are padded to multiples of so many rows, since oneDNN compiles a kernel for each shape."""
SLOT_BLOCK = 128
"""A KV cache grows by so many tokens. Few answers need all that they reserve."""


@cache
def _rotation(size: int) -> torch.Tensor:
    """Return the Hartley matrix [size, size], which is orthogonal and has no large entry."""
    fourier: torch.Tensor = torch.fft.fft(torch.eye(size), norm="ortho")
    return fourier.real - fourier.imag


def _rotated(rows: torch.Tensor) -> torch.Tensor:
    blocks = rows.reshape(len(rows), -1, math.gcd(ROTATION_BLOCK, rows.shape[1]))
    return (_rotation(blocks.shape[1]) @ (blocks @ _rotation(blocks.shape[2]))).flatten(1)


class _Int8Linear:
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


class _Bf16Linear:
    """Linear layers that share their input. Their weights stay mapped from the checkpoint."""

    def __init__(self, *layers: torch.nn.Linear) -> None:
        self._weights = [layer.weight.bfloat16() for layer in layers]

    def __call__(self, rows: torch.Tensor) -> Sequence[torch.Tensor]:
        padded = functional.pad(rows.bfloat16(), (0, 0, 0, -len(rows) % ROW_BLOCK))
        return [functional.linear(padded, weight)[: len(rows)] for weight in self._weights]


@dataclass(slots=True)
class _KvCache:
    """The tree token with the id n has the slot n - 1."""

    states: torch.Tensor
    """[layers, 2, KV heads, slots, head size]."""
    ancestors: torch.Tensor
    """[slots + 1, slots]: for each tree id, 0 at the slots that it attends to, and -inf elsewhere."""

    def add(self, rows: TreeRows) -> torch.Tensor:
        """Allocate KV slots for `rows`, and return their attention mask [rows, used slots]."""
        first, last = int(rows.ids[0]), int(rows.ids[-1])
        if (missing := last - self.states.shape[3]) > 0:
            missing += -missing % SLOT_BLOCK
            self.states = functional.pad(self.states, (0, 0, 0, missing))
            self.ancestors = functional.pad(self.ancestors, (0, missing, 0, missing), value=-math.inf)
        for node, parent in zip(rows.ids.tolist(), rows.parents.tolist(), strict=True):
            self.ancestors[node] = self.ancestors[parent]
            self.ancestors[node, node - 1] = 0
        return self.ancestors[first : last + 1, :last].contiguous()

    def close(self) -> None:
        """Do nothing: the tensors are garbage-collected."""


class BatchedLlama:
    """The part of `Span` that `Batcher` uses, for a safetensors model. Raises UnsupportedModel."""

    @torch.inference_mode()
    def __init__(self, name: str, precision: Literal["int8", "bf16"]) -> None:
        model: Any = AutoModelForCausalLM.from_pretrained(name, dtype="auto", use_safetensors=True)
        config = model.config
        if config.model_type != "llama" or config.attention_bias or config.mlp_bias:
            raise UnsupportedModel(f"--{precision} computes only Llama models, and {name} is not one; leave it out")
        linear, self._dtype = (_Int8Linear, torch.float32) if precision == "int8" else (_Bf16Linear, torch.bfloat16)
        self._config, self._head = config, linear(model.lm_head)
        self._embed, self._rope, self._norm = model.model.embed_tokens, model.model.rotary_emb, model.model.norm
        self._layers = [
            (
                layer.input_layernorm,
                linear(layer.self_attn.q_proj, layer.self_attn.k_proj, layer.self_attn.v_proj),
                linear(layer.self_attn.o_proj),
                layer.post_attention_layernorm,
                linear(layer.mlp.gate_proj, layer.mlp.up_proj),
                linear(layer.mlp.down_proj),
            )
            for layer in model.model.layers
        ]

    def reserve(self, slots: int) -> _KvCache:
        states = torch.empty(len(self._layers), 2, self._config.num_key_value_heads, 0, self._config.head_dim)
        return _KvCache(states.to(self._dtype), torch.empty(1, 0, dtype=self._dtype))

    def copy(self, source: _KvCache, line: range, slots: int) -> _KvCache:
        """Return a new KV cache that begins with `line`, which must be all of `source`."""
        return _KvCache(source.states.clone(), source.ancestors.clone())

    @torch.inference_mode()
    def compute(self, batch: Sequence[TreeRows]) -> Iterator[Sequence[Output]]:
        """Compute one pass. Each session's ids must continue its earlier ones without a gap."""
        caches = [cast(_KvCache, rows.kv_cache) for rows in batch]
        masks = [kv_cache.add(rows) for kv_cache, rows in zip(caches, batch, strict=True)]
        sizes = [len(rows.ids) for rows in batch]
        hidden = self._embed(torch.cat([torch.tensor(rows.tokens) for rows in batch])).float()
        cos, sin = self._rope(hidden, torch.cat([torch.tensor(rows.positions) for rows in batch])[None])
        half = self._config.head_dim // 2
        sin[..., :half] *= -1
        for layer, (attention_norm, qkv, out, mlp_norm, gate_up, down) in enumerate(self._layers):
            projected = qkv(attention_norm(hidden))
            query, key, value = (each.view(len(each), -1, self._config.head_dim).transpose(0, 1) for each in projected)
            query, key = ((each * cos + each.roll(half, -1) * sin).to(self._dtype) for each in (query, key))
            queries, new = torch.split(query[None], sizes, 2), torch.split(torch.stack([key, value]), sizes, 2)
            attended = torch.cat([_attend(layer, *session) for session in zip(caches, masks, queries, new, strict=True)], 2)
            hidden += out(attended[0].transpose(0, 1).flatten(1))[0]
            gate, up = gate_up(mlp_norm(hidden))
            hidden += down(functional.silu(gate) * up)[0]
        asked = torch.cat([own[list(rows.asked)] for rows, own in zip(batch, hidden.split(sizes), strict=True)])
        logits = self._head(self._norm(asked))[0].float() if len(asked) else asked
        yield [Output(None, own.numpy()) for own in torch.split(logits, [len(rows.asked) for rows in batch])]

    def close(self) -> None:
        """Do nothing: the tensors are garbage-collected."""


def _attend(layer: int, kv_cache: _KvCache, mask: torch.Tensor, query: torch.Tensor, new: torch.Tensor) -> torch.Tensor:
    """Store keys and values [2, KV heads, rows, head size], and attend from `query` [1, heads, rows, head size]."""
    rows, slots = mask.shape
    states = kv_cache.states[layer, :, :, :slots]
    states[:, :, slots - rows :] = new
    return functional.scaled_dot_product_attention(query, states[:1], states[1:], mask, enable_gqa=True)
