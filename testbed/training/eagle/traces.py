"""The head's training data: greedy completions of the target, with the hidden states that produced them."""

from collections.abc import Sequence
from pathlib import Path
from typing import Any, Final, NamedTuple

import torch
from safetensors.torch import load_file, save_file
from torch import Tensor
from torch.nn.functional import scaled_dot_product_attention
from transformers import Qwen3ForCausalLM
from transformers.models.qwen3.modeling_qwen3 import apply_rotary_pos_emb

from testbed.training.vocabulary import END_ID

TAPS: Final = (2, 4, 7)
"""The low, middle and high layer whose inputs the head reads."""


class Trace(NamedTuple):
    """A prompt and its completion, without the end token. Hidden states are stored in bfloat16."""

    tokens: Tensor  # [length]
    taps: Tensor  # [length, taps * hidden]
    outputs: Tensor  # [completion length, hidden]: the inputs of the target's LM head


@torch.no_grad()
def generate_traces(target: Qwen3ForCausalLM, prompts: Sequence[list[int]], num_new: int) -> list[Trace]:
    """Complete one batch of prompts, which should be of similar length.

    `generate` of transformers would copy the KV cache at every step, and keep computing the rows that have ended.
    """
    config, longest = target.config, max(map(len, prompts))
    length = longest + num_new
    tokens = torch.tensor([[END_ID] * (longest - len(prompt)) + prompt + [END_ID] * (num_new + 1) for prompt in prompts])
    starts, ends = torch.tensor([longest - len(prompt) for prompt in prompts]), torch.full((len(prompts),), length)
    states = torch.empty(len(prompts), length, (len(TAPS) + 1) * config.hidden_size, dtype=torch.bfloat16)
    cache = torch.empty(len(prompts), config.num_hidden_layers, 2, config.num_key_value_heads, length, config.head_dim)
    live, new = torch.arange(len(prompts)), slice(0, longest)
    while len(live) and new.stop <= length:
        computed = _forward(target, tokens[live, new], starts[live], cache[: len(live), ..., : new.stop, :])
        states[live, new] = computed.bfloat16()
        tokens[live, new.stop] = chosen = target.lm_head(computed[:, -1, -config.hidden_size :]).argmax(-1)
        for row in reversed((chosen == END_ID).nonzero().flatten().tolist()):  # The last live row takes its place.
            ends[live[row]] = new.stop
            live[row], cache[row] = live[-1], cache[len(live) - 1]
            live = live[:-1]
        new = slice(new.stop, new.stop + 1)
    taps, outputs = states.split_with_sizes([len(TAPS) * config.hidden_size, config.hidden_size], dim=-1)
    return [
        Trace(tokens[row, start:end].clone(), taps[row, start:end].clone(), outputs[row, longest:end].clone())
        for row, (start, end) in enumerate(zip(starts.tolist(), ends.tolist(), strict=True))
    ]


def _forward(target: Qwen3ForCausalLM, tokens: Tensor, starts: Tensor, cache: Tensor) -> Tensor:
    """Compute the last positions of `cache` from left-padded `tokens` [rows, new]; return taps and outputs side by side."""
    (rows, new), seen = tokens.shape, torch.arange(cache.shape[-2])
    mask = (seen <= seen[-new:, None]) & (seen >= torch.minimum(starts[:, None, None, None], seen[-new:, None]))
    hidden, taps = target.model.embed_tokens(tokens), []
    rotation = target.model.rotary_emb(hidden, seen[None, -new:])
    layer: Any
    for number, layer in enumerate(target.model.layers):
        if number in TAPS:
            taps.append(hidden)
        attention, normed = layer.self_attn, layer.input_layernorm(hidden)
        query, key, value = (
            project(normed).view(rows, new, -1, attention.head_dim).transpose(1, 2)
            for project in (attention.q_proj, attention.k_proj, attention.v_proj)
        )
        query, key = apply_rotary_pos_emb(attention.q_norm(query), attention.k_norm(key), *rotation)
        keys, values = cache[:, number].unbind(1)
        keys[:, :, -new:], values[:, :, -new:] = key, value
        attended = scaled_dot_product_attention(query, keys, values, mask, enable_gqa=True)
        hidden = hidden + attention.o_proj(attended.transpose(1, 2).flatten(2))
        hidden = hidden + layer.mlp(layer.post_attention_layernorm(hidden))
    return torch.cat([*taps, target.model.norm(hidden)], dim=-1)


def save_traces(traces: Sequence[Trace], path: Path) -> None:
    named = {f"{index}.{name}": part for index, trace in enumerate(traces) for name, part in trace._asdict().items()}
    save_file({name: part.contiguous() for name, part in named.items()}, path)


def load_traces(path: Path) -> list[Trace]:
    named = load_file(path)
    return [Trace(*(named[f"{index}.{name}"] for name in Trace._fields)) for index in range(len(named) // len(Trace._fields))]
