"""Converts the hybrids from Qwen3.5 to Qwen3.8, dense and mixture: Gated DeltaNet, gated attention, and the MTP layer."""

import re
from collections import defaultdict
from collections.abc import Iterator, Mapping
from dataclasses import replace
from functools import partial
from typing import Any, ClassVar

import numpy as np

from dsd_engine.weights.gguf.conversion.architectures import FUSED_EXPERTS, QK_NORMS, ROUTER, Architecture, Config, Tensors
from dsd_engine.weights.gguf.conversion.source import CheckpointTensor, Floats, Run, Source
from dsd_engine.weights.gguf.format import Value

DELTA_NET = {
    "linear_attn.in_proj_qkv.weight": "attn_qkv.weight",
    "linear_attn.in_proj_z.weight": "attn_gate.weight",
    "linear_attn.in_proj_a.weight": "ssm_alpha.weight",
    "linear_attn.in_proj_b.weight": "ssm_beta.weight",
    "linear_attn.conv1d.weight": "ssm_conv1d.weight",
    "linear_attn.A_log": "ssm_a",
    "linear_attn.dt_bias": "ssm_dt.bias",
    "linear_attn.norm.weight": "ssm_norm.weight",
    "linear_attn.out_proj.weight": "ssm_out.weight",
}
MTP_TENSORS = {
    "mtp.fc.weight": "nextn.eh_proj.weight",
    "mtp.pre_fc_norm_embedding.weight": "nextn.enorm.weight",
    "mtp.pre_fc_norm_hidden.weight": "nextn.hnorm.weight",
    "mtp.norm.weight": "nextn.shared_head_norm.weight",
}
"""The tensors around the MTP layer. GGUF counts that as a layer after the last, and these as parts of it."""
MIXTURE_TENSORS = {
    "mlp.gate.weight": ROUTER,
    "mlp.experts.gate_up_proj": FUSED_EXPERTS,
    "mlp.experts.down_proj": "ffn_down_exps.weight",
    "mlp.shared_expert_gate.weight": "ffn_gate_inp_shexp.weight",
    **{f"mlp.shared_expert.{part}_proj.weight": f"ffn_{part}_shexp.weight" for part in ("gate", "up", "down")},
}
DENSE = Architecture(
    {**DELTA_NET, **QK_NORMS, **MTP_TENSORS, "post_attention_layernorm.weight": "post_attention_norm.weight"},
    name="qwen35",
    rotated_share=0.25,
    counts={
        "ssm.conv_kernel": "linear_conv_kernel_dim",
        "ssm.state_size": "linear_key_head_dim",
        "ssm.group_count": "linear_num_key_heads",
        "ssm.time_step_rank": "linear_num_value_heads",
    },
)
MIXTURE = replace(
    DENSE,
    tensors={**DENSE.tensors, **MIXTURE_TENSORS},
    name="qwen35moe",
    mlp_width="moe_intermediate_size",
    counts={
        **DENSE.counts,
        "expert_count": "num_experts",
        "expert_used_count": "num_experts_per_tok",
        "expert_feed_forward_length": "moe_intermediate_size",
        "expert_shared_feed_forward_length": "shared_expert_intermediate_size",
    },
)
DEFAULT_SECTIONS = [11, 11, 10]
"""transformers' default for the RoPE frequencies that follow an image's time, height and width."""
MAX_SECTION = 1 << 10
MTP_LAYER = "mtp.layers.0."
"""The first MTP layer, which is the only one that drafts."""
_EXPERT = re.compile(r"(?P<module>.+\.experts)\.\d+\.(gate|up|down)_proj\.weight")


class Qwen35Config(Config):
    architectures: ClassVar[Mapping[str, Architecture]] = {"qwen3_5_text": DENSE, "qwen3_5_moe_text": MIXTURE}

    def __init__(self, settings: Mapping[str, Any], place: str) -> None:
        super().__init__(settings, place)
        self._key_heads = self._number("linear_num_key_heads")
        self._value_heads = self._number("linear_num_value_heads")
        self._state_size = self._number("linear_key_head_dim")
        if self._number("linear_value_head_dim") != self._state_size or self._value_heads % self._key_heads:
            raise self._unsupported("a linear attention whose key and value heads do not match")

    def hyperparameters(self, tensors: Tensors) -> dict[str, Value]:
        """The tensors tell the layers' kinds, and whether there is an MTP layer: transformers saves only its setting."""
        draft_layers = int(_has_mtp_layer(tensors))
        if self.num_layers > len(tensors):
            raise self._damaged(f"it has {self.num_layers} layers, and weights for fewer")
        is_recurrent = [f"model.layers.{layer}.linear_attn.A_log" in tensors for layer in range(self.num_layers)]
        values = super().hyperparameters(tensors) | {
            "block_count": self.num_layers + draft_layers,
            "attention.recurrent_layers": np.array(is_recurrent + [False] * draft_layers),
            "ssm.inner_size": self._value_heads * self._state_size,
            "rope.dimension_sections": np.array([*self._sections(), 0], np.int32),
        }
        return values | {"nextn_predict_layers": draft_layers} if draft_layers else values

    def sources(self, tensors: Tensors) -> dict[str, Source]:
        sources = {}
        for standard_name, source in self._fused(self._with_mtp_as_layer(tensors)):
            name = self.name_of(standard_name)
            sources[name] = self._adapted(name, source)
        return sources

    def _sections(self) -> list[int]:
        """Return the sections of M-RoPE. llama.cpp rotates text as transformers does only if they interleave without a gap."""
        sections = self._rope.get("mrope_section") or DEFAULT_SECTIONS
        are_numbers = isinstance(sections, list) and all(type(each) is int and 0 < each <= MAX_SECTION for each in sections)
        if not are_numbers or len(sections) != 3 or any(pair >= 3 * sections[pair % 3] for pair in range(sum(sections))):
            raise self._unsupported(f"the mrope_section {sections!r:.100}")
        return sections

    def _with_mtp_as_layer(self, tensors: Tensors) -> dict[str, CheckpointTensor]:
        layer, has_mtp = f"model.layers.{self.num_layers}.", _has_mtp_layer(tensors)
        renamed = {}
        for name, tensor in tensors.items():
            if not name.startswith("mtp."):
                renamed[name] = tensor
            elif has_mtp and (name.startswith(MTP_LAYER) or not name.startswith("mtp.layers.")):
                renamed[layer + name.removeprefix(MTP_LAYER)] = tensor
        return renamed

    def _fused(self, tensors: Tensors) -> Iterator[tuple[str, Source]]:
        """Yield the tensors by standard name. Experts that are stored one by one, as transformers saves them, are fused."""
        separate = defaultdict[str, set[str]](set)
        for name, tensor in tensors.items():
            tensor.require_convertible(name, ranks=(3,) if name.endswith(("conv1d.weight", "_proj")) else (1, 2))
            if expert := _EXPERT.fullmatch(name):
                separate[expert["module"]].add(name)
            else:
                yield name, Source.of(tensor)
        for module, names in separate.items():
            experts = self._number("num_experts")
            if len(names) != 3 * experts:
                raise self._damaged(f"{module[:100]} has {len(names)} matrices for {experts} experts")
            for fused, matrices in (("gate_up_proj", ("gate", "up")), ("down_proj", ("down",))):
                parts = [f"{module}.{expert}.{matrix}_proj.weight" for expert in range(experts) for matrix in matrices]
                stack = self._stacked(parts, tensors)
                shape = experts, stack.rows // experts, stack.width
                yield f"{module}.{fused}", replace(stack, shape=shape, is_scattered=True)

    def _stacked(self, names: list[str], tensors: Tensors) -> Source:
        """Return the matrix whose rows are those of the matrices `names`. Raises InvalidWeights."""
        if missing := [name for name in names if name not in tensors]:
            raise self._damaged(f"the tensor {missing[0][:100]} is missing")
        parts = [tensors[name] for name in names]
        width = parts[0].stored.shape[-1]
        if any(part.stored.shape[1:] != (width,) for part in parts):
            raise self._damaged(f"{names[0][:100]} and the other parts of its matrix differ in width")
        return Source.stacked(parts, (sum(part.rows for part in parts), width))

    def _adapted(self, name: str, source: Source) -> Source:
        """Return the GGUF tensor `name` in the form that llama.cpp computes with."""
        kind, size = name.split(".", 2)[-1] if name.startswith("blk.") else name, self._state_size
        if "conv1d" in kind:
            source = replace(source, shape=(source.rows, source.width))
        match kind:
            case "attn_qkv.weight" | "ssm_conv1d.weight":
                return self._with_tiled_rows(name, source, size, first=2 * self._key_heads * size)
            case "attn_gate.weight":
                return self._with_tiled_rows(name, source, size)
            case "ssm_alpha.weight" | "ssm_beta.weight":
                return self._with_tiled_rows(name, source, 1)
            case "ssm_out.weight":
                return replace(source, transform=partial(np.take, indices=self._tiled_columns(name, source, size), axis=1))
            case "ssm_dt.bias":
                return replace(source, transform=partial(np.take, indices=self._tiled_columns(name, source, 1), axis=1))
            case "ssm_a":
                return replace(source, transform=partial(_decay_rates, self._tiled_columns(name, source, 1)))
            case "ffn_gate_inp_shexp.weight":
                return replace(source, shape=(source.width,))
        is_zero_centred = "norm" in kind and kind != "ssm_norm.weight"  # These norms multiply by 1 + weight.
        return replace(source, transform=partial(np.add, np.float32(1))) if is_zero_centred else source

    def _tiled_heads(self, name: str, length: int, head_size: int) -> list[range]:
        """Return the place of each value head among `length` rows or columns, in llama.cpp's order.

        transformers keeps the value heads of one key head together. llama.cpp takes one of each key head in turn.
        """
        if length != self._value_heads * head_size:
            raise self._damaged(f"its {name} has {length} values for {self._value_heads} heads of {head_size}")
        heads = np.arange(self._value_heads).reshape(self._key_heads, -1).T.ravel().tolist()
        return [range(head * head_size, (head + 1) * head_size) for head in heads]

    def _with_tiled_rows(self, name: str, source: Source, head_size: int, first: int = 0) -> Source:
        """Reorder the value heads, which begin at the row `first`."""
        tensor, heads = source.runs[0].tensor, self._tiled_heads(name, source.rows - first, head_size)
        before = [range(first)] if first else []
        values = [range(first + head.start, first + head.stop) for head in heads]
        return replace(source, runs=[Run(tensor, rows) for rows in before + values], is_shuffled=True)

    def _tiled_columns(self, name: str, source: Source, head_size: int) -> np.ndarray:
        return np.concatenate([np.arange(head.start, head.stop) for head in self._tiled_heads(name, source.width, head_size)])


def _has_mtp_layer(tensors: Tensors) -> bool:
    return f"{MTP_LAYER}self_attn.q_proj.weight" in tensors


def _decay_rates(order: np.ndarray, logarithms: Floats) -> Floats:
    """Return -exp(A_log) [1, heads] in `order`. In float32, the last bit of `exp` would depend on the CPU."""
    rates: Floats = (-np.exp(logarithms[:, order].astype(np.float64))).astype(np.float32)
    return rates
