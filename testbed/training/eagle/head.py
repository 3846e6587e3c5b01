"""The EAGLE-3 head: fused target features, one decoder layer, and an LM head over the most frequent tokens."""

from collections.abc import Iterator, Sequence
from typing import Final

import torch
from torch import Tensor, nn
from torch.nn.functional import cross_entropy, linear, silu
from transformers import Qwen3ForCausalLM

from testbed.training.eagle.traces import TAPS, Trace

DRAFT_VOCABULARY: Final = 2048
ROPE_BASE: Final = 10_000.0
TRAINED_STEPS, STEP_WEIGHT = 3, 0.8
"""The draft steps that training unrolls, and each step's weight in the loss relative to the one before."""
TEMPERATURE: Final = 0.5
"""The temperature of the target's distribution in the loss. Below 1, the head's capacity goes to the likeliest tokens."""


class EagleHead(nn.Module):
    """Submodules have their GGUF names. The embedding and the LM head are the target's, and are not trained."""

    def __init__(self, target: Qwen3ForCausalLM, traces: Sequence[Trace]) -> None:
        """Create an untrained head. `traces` determine its vocabulary and the scale of its inputs."""
        super().__init__()
        self.config = config = target.config
        width, inner = config.hidden_size, config.intermediate_size
        queries, keys = config.num_attention_heads * config.head_dim, config.num_key_value_heads * config.head_dim
        self.fc = nn.Linear(len(TAPS) * width, width, bias=False)
        self.attn_q, self.attn_k, self.attn_v = (nn.Linear(2 * width, size, bias=False) for size in (queries, keys, keys))
        self.ffn_gate, self.ffn_up = (nn.Linear(width, inner, bias=False) for _ in range(2))
        self.attn_output, self.ffn_down = (nn.Linear(size, width, bias=False) for size in (queries, inner))
        norms = (nn.RMSNorm(width, config.rms_norm_eps) for _ in range(4))
        self.attn_norm, self.attn_norm_2, self.ffn_norm, self.output_norm = norms
        self.output_norm.load_state_dict(target.model.norm.state_dict())

        generated = torch.cat([trace.tokens[-len(trace.outputs) :] for trace in traces])
        counts = torch.bincount(generated, minlength=config.vocab_size)
        counts[config.eos_token_id] = len(traces)
        self.d2t = counts.argsort(descending=True, stable=True)[:DRAFT_VOCABULARY].sort().values
        """The target's id of each draft token."""
        self.embedding, self.output = target.model.embed_tokens.weight.detach(), target.lm_head.weight.detach()[self.d2t]
        self.tap_scale = torch.cat([trace.taps[-16:] for trace in traces]).float().square().mean(0).rsqrt()
        """Brings each input of `fc` to unit scale. The export folds it into the weights."""

    def draft_logits(self, trace: Trace, steps: int) -> Iterator[Tensor]:
        """Unroll `steps` draft steps from every position of the completion: the paper's training-time test.

        Step s yields [completion length - s, draft vocabulary] logits, which predict those of `trace.outputs[s:]`. As at
        inference, it takes the head's own state of step s - 1, and attends to the target's states up to where its draft began
        and to the earlier steps of that draft.
        """
        first = len(trace.tokens) - len(trace.outputs) - 1
        embedded = self.attn_norm(self.embedding[trace.tokens[1:]])  # A state is paired with the token after it.
        state, positions = self.fc(trace.taps[:-1].float() * self.tap_scale), torch.arange(len(embedded))
        keys, values = [], []
        for step in range(min(steps, len(trace.outputs))):
            rows = len(trace.outputs) - step
            given = torch.cat([embedded[-len(state) :], self.attn_norm_2(state)], dim=-1)
            keys.append(self._split_heads(self.attn_k(given), positions[-len(state) :]))
            values.append(self._split_heads(self.attn_v(given)))
            query = self._split_heads(self.attn_q(given[-rows:]), positions[-rows:]) * self.config.head_dim**-0.5

            of_target = (query @ keys[0].mT).masked_fill(positions > positions[first : first + rows, None], -torch.inf)
            of_draft = [(query * key[..., :rows, :]).sum(-1, keepdim=True) for key in keys[1:]]
            weights = torch.cat([of_target, *of_draft], dim=-1).softmax(-1).split_with_sizes([len(positions), *[1] * step], -1)
            attended = weights[0] @ values[0]
            for weight, value in zip(weights[1:], values[1:], strict=True):
                attended = attended + weight * value[..., :rows, :]

            state = state[-rows:] + self.attn_output(attended.permute(2, 0, 1, 3).flatten(1))
            normed = self.ffn_norm(state)
            state = state + self.ffn_down(silu(self.ffn_gate(normed)) * self.ffn_up(normed))
            yield linear(self.output_norm(state), self.output)
            state = state[:-1]

    def loss(self, trace: Trace) -> Tensor:
        """Return the cross-entropy with the target's distribution, summed over tokens and weighted steps."""
        wanted = linear(trace.outputs.float() / TEMPERATURE, self.output).softmax(-1)
        steps = enumerate(self.draft_logits(trace, TRAINED_STEPS))
        losses = [STEP_WEIGHT**step * cross_entropy(logits, wanted[step:], reduction="sum") for step, logits in steps]
        return torch.stack(losses).sum()

    def _split_heads(self, rows: Tensor, positions: Tensor | None = None) -> Tensor:
        """Reshape to [KV heads, heads per KV head, rows, head size]. With `positions`, apply RoPE to adjacent pairs."""
        size = self.config.head_dim
        heads = rows.view(len(rows), self.config.num_key_value_heads, -1, size).permute(1, 2, 0, 3)
        if positions is None:
            return heads
        angles = positions[:, None] * ROPE_BASE ** (-torch.arange(0, size, 2) / size)
        pairs = torch.view_as_complex(heads.reshape(*heads.shape[:-1], -1, 2))
        return torch.view_as_real(pairs * torch.complex(angles.cos(), angles.sin())).flatten(-2)
