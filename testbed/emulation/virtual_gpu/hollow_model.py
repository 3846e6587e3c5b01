"""Hollow models: sparse GGUF files with the shapes and tensor types of real models, whose weights are holes.

A file takes under 10 MB. It belongs on a tmpfs, where reading a hole fills no page cache.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from pathlib import Path

import numpy as np

from dsd_engine.weights.gguf.format import TensorShape, Value, encode
from testbed.emulation.virtual_gpu.hollow_file import HollowFile
from testbed.emulation.virtual_gpu.vocabulary import GPT_OSS, LLAMA3, MINIMAX, QWEN3, QWEN35, Vocabulary

F32, Q8_0, Q4_K, Q6_K, MXFP4 = 0, 8, 12, 14, 39
DELTA_HEAD, CONV_KERNEL, ATTENTION_INTERVAL = 128, 4, 4
"""The gated delta net of all Qwen3.5 models. Every fourth layer has attention instead."""


@dataclass(frozen=True, slots=True)
class HollowModel:
    architecture: str
    vocabulary: Vocabulary
    layers: int
    width: int
    heads: int
    kv_heads: int
    head_size: int
    ffn_width: int
    context: int
    experts: int = 0
    active_experts: int = 0
    delta_heads: int = 0
    """The value heads of a hybrid's recurrent layers."""
    delta_key_heads: int = 16
    mtp_layers: int = 0
    is_drafter: bool = False
    """A drafter has tied embeddings, and a mark in its first weights by which the virtual GPU knows it."""
    types: tuple[int, int] = (Q4_K, Q6_K)
    """The types of most matrices and of the sensitive ones. The default is Q4_K_M."""
    settings: Mapping[str, Value] = field(default_factory=dict)
    drafter: str = ""
    """The entry of MODELS that stands for the drafter which DSD would download."""

    def write(self, path: Path) -> Path:
        return HollowFile.of(self.metadata(path.stem), self.tensors(), is_drafter=self.is_drafter).write(path)

    def metadata(self, name: str) -> dict[str, bytes]:
        """Return the encoded metadata of a file whose model is called `name`."""
        values = {f"{self.architecture}.{key}": value for key, value in self._hyperparameters().items()}
        values |= {"general.architecture": self.architecture, "general.name": name}
        return {key: encode(value) for key, value in (values | self.vocabulary.metadata()).items()}

    def _hyperparameters(self) -> dict[str, Value]:
        values: dict[str, Value] = {
            "block_count": self.layers + self.mtp_layers,
            "context_length": self.context,
            "embedding_length": self.width,
            "feed_forward_length": self.ffn_width,
            "rope.freq_base": 1e6,
            "attention.head_count": self.heads,
            "attention.head_count_kv": self.kv_heads,
            "attention.key_length": self.head_size,
            "attention.value_length": self.head_size,
            "attention.layer_norm_rms_epsilon": 1e-6,
        }
        if self.experts:
            values["expert_count"], values["expert_used_count"] = self.experts, self.active_experts
            values["expert_feed_forward_length"] = self.ffn_width
        if self.delta_heads:
            values |= {
                "ssm.conv_kernel": CONV_KERNEL,
                "ssm.inner_size": self.delta_heads * DELTA_HEAD,
                "ssm.state_size": DELTA_HEAD,
                "ssm.time_step_rank": self.delta_heads,
                "ssm.group_count": self.delta_key_heads,
                "full_attention_interval": ATTENTION_INTERVAL,
                "rope.dimension_count": 64,
                "rope.dimension_sections": np.array([11, 11, 10, 0], np.int32),
            }
        if self.mtp_layers:
            values["nextn_predict_layers"] = self.mtp_layers
        return {**values, **self.settings}

    def tensors(self) -> dict[str, TensorShape]:
        (low, high), table = self.types, (self.width, self.vocabulary.size)
        tensors = {"token_embd.weight": TensorShape(high if self.is_drafter else low, table)}
        tensors["output_norm.weight"] = _floats(self.width)
        if not self.is_drafter:
            tensors["output.weight"] = TensorShape(high, table)
        for layer in range(self.layers + self.mtp_layers):
            tensors |= {f"blk.{layer}.{name}": tensor for name, tensor in self._layer(layer).items()}
        return tensors

    def _layer(self, layer: int) -> dict[str, TensorShape]:
        # Q4_K_M gives more bits to the first and last eighth of the layers, and to every third one between.
        eighth = self.layers // 8
        sensitive = self.types[not eighth <= layer < 7 * self.layers // 8 or (layer - eighth) % 3 == 2]
        is_recurrent = self.delta_heads and layer < self.layers and (layer + 1) % ATTENTION_INTERVAL
        tensors = (self._delta_net() if is_recurrent else self._attention(sensitive)) | self._feed_forward(sensitive)
        if self.architecture == "gpt-oss":
            tensors |= {name.replace(".weight", ".bias"): _floats(*matrix.shape[1:]) for name, matrix in tensors.items()}
            tensors["attn_sinks.weight"] = _floats(self.heads)
        norms = ["attn_norm", "post_attention_norm" if self.architecture == "gpt-oss" or self.delta_heads else "ffn_norm"]
        if layer >= self.layers:
            tensors["nextn.eh_proj.weight"] = TensorShape(Q8_0, (2 * self.width, self.width))
            norms += ["nextn.enorm", "nextn.hnorm", "nextn.shared_head_norm"]
        return tensors | {f"{name}.weight": _floats(self.width) for name in norms}

    def _attention(self, sensitive: int) -> dict[str, TensorShape]:
        low, queries, keys = self.types[0], self.heads * self.head_size, self.kv_heads * self.head_size
        gates = queries if self.delta_heads else 0
        tensors = {
            "attn_q.weight": TensorShape(low, (self.width, queries + gates)),
            "attn_k.weight": TensorShape(low, (self.width, keys)),
            "attn_v.weight": TensorShape(sensitive, (self.width, keys)),
            "attn_output.weight": TensorShape(low, (queries, self.width)),
        }
        if self.architecture == "minimax-m2":
            tensors |= {"attn_q_norm.weight": _floats(queries), "attn_k_norm.weight": _floats(keys)}
        elif self.architecture.startswith("qwen"):
            tensors |= {"attn_q_norm.weight": _floats(self.head_size), "attn_k_norm.weight": _floats(self.head_size)}
        return tensors

    def _delta_net(self) -> dict[str, TensorShape]:
        low, values = self.types[0], self.delta_heads * DELTA_HEAD
        channels = 2 * self.delta_key_heads * DELTA_HEAD + values
        return {
            "attn_qkv.weight": TensorShape(low, (self.width, channels)),
            "attn_gate.weight": TensorShape(low, (self.width, values)),
            "ssm_conv1d.weight": _floats(CONV_KERNEL, channels),
            "ssm_dt.bias": _floats(self.delta_heads),
            "ssm_a": _floats(self.delta_heads),
            "ssm_alpha.weight": TensorShape(low, (self.width, self.delta_heads)),
            "ssm_beta.weight": TensorShape(low, (self.width, self.delta_heads)),
            "ssm_norm.weight": _floats(DELTA_HEAD),
            "ssm_out.weight": TensorShape(low, (values, self.width)),
        }

    def _feed_forward(self, sensitive: int) -> dict[str, TensorShape]:
        up, down = (MXFP4, MXFP4) if self.architecture == "gpt-oss" else (self.types[0], sensitive)
        experts, suffix = ([self.experts], "_exps") if self.experts else ([], "")
        tensors = {
            f"ffn_gate{suffix}.weight": TensorShape(up, (self.width, self.ffn_width, *experts)),
            f"ffn_up{suffix}.weight": TensorShape(up, (self.width, self.ffn_width, *experts)),
            f"ffn_down{suffix}.weight": TensorShape(down, (self.ffn_width, self.width, *experts)),
        }
        if self.experts:
            tensors["ffn_gate_inp.weight"] = _floats(self.width, self.experts)
        if self.architecture == "qwen35moe":  # Its shared expert is as wide as the others.
            tensors["ffn_gate_inp_shexp.weight"] = _floats(self.width)
            tensors["ffn_gate_shexp.weight"] = TensorShape(up, (self.width, self.ffn_width))
            tensors["ffn_up_shexp.weight"] = TensorShape(up, (self.width, self.ffn_width))
            tensors["ffn_down_shexp.weight"] = TensorShape(down, (self.ffn_width, self.width))
        if self.architecture == "minimax-m2":
            tensors["exp_probs_b.bias"] = _floats(self.experts)
        return tensors


def _floats(*shape: int) -> TensorShape:
    return TensorShape(F32, shape)


MODELS = {
    "Qwen3-0.6B": HollowModel("qwen3", QWEN3, 28, 1024, 16, 8, 128, 3072, 40_960, is_drafter=True, types=(Q8_0, Q8_0)),
    "Qwen3-8B": HollowModel("qwen3", QWEN3, 36, 4096, 32, 8, 128, 12_288, 40_960, drafter="Qwen3-0.6B"),
    "Qwen3-30B-A3B": HollowModel(
        "qwen3moe", QWEN3, 48, 2048, 32, 4, 128, 768, 131_072, experts=128, active_experts=8,
        settings={"feed_forward_length": 6144}, drafter="Qwen3-0.6B",
    ),
    "Qwen3.5-0.8B": HollowModel(
        "qwen35", QWEN35, 24, 1024, 8, 2, 256, 3584, 262_144, delta_heads=16, is_drafter=True, types=(Q8_0, Q8_0)
    ),
    "Qwen3.5-27B": HollowModel("qwen35", QWEN35, 64, 5120, 24, 4, 256, 17_408, 262_144, delta_heads=48, drafter="Qwen3.5-0.8B"),
    "Qwen3.6-35B-A3B": HollowModel(
        "qwen35moe", QWEN35, 40, 2048, 16, 2, 256, 512, 262_144, experts=256, active_experts=8, delta_heads=32, mtp_layers=1,
        settings={"expert_shared_feed_forward_length": 512}, drafter="Qwen3.5-0.8B",
    ),
    "Llama-3.2-1B": HollowModel("llama", LLAMA3, 16, 2048, 32, 8, 64, 8192, 131_072, is_drafter=True),
    "Llama-3.3-70B": HollowModel("llama", LLAMA3, 80, 8192, 64, 8, 128, 28_672, 131_072, drafter="Llama-3.2-1B"),
    "gpt-oss-120B": HollowModel(
        "gpt-oss", GPT_OSS, 36, 2880, 64, 8, 64, 2880, 131_072, experts=128, active_experts=4,
        types=(Q8_0, Q8_0), settings={"attention.sliding_window": 128}, drafter="Qwen3-0.6B",
    ),
    "MiniMax-M2": HollowModel(
        "minimax-m2", MINIMAX, 62, 3072, 48, 8, 128, 1536, 196_608, experts=256, active_experts=8,
        settings={"expert_gating_func": 2}, drafter="Qwen3-0.6B",
    ),
}  # fmt: skip
MODELS["Qwen3.5-27B-MTP"] = replace(MODELS["Qwen3.5-27B"], mtp_layers=1)
MODELS["gpt-oss-20B"] = replace(MODELS["gpt-oss-120B"], layers=24, experts=32)
