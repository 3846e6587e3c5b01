"""Converts Qwen3.8 Flash-Next. To Qwen3.5's mixture it adds hyper-connections, sparse attention and an n-gram embedding."""

from collections.abc import Iterator, Mapping
from dataclasses import replace
from typing import Any, ClassVar

import numpy as np

from dsd_engine.chat.generation_settings import end_tokens
from dsd_engine.weights.gguf.conversion.architectures import Architecture, Tensors
from dsd_engine.weights.gguf.conversion.qwen35 import MIXTURE, Qwen35Config
from dsd_engine.weights.gguf.conversion.source import Run, Source
from dsd_engine.weights.gguf.format import Value

MIXER = {"hc_norm": "norm", "input_mix_weight_down": "down", "input_mix_weight_up": "up"}
"""The modules that merge the residual streams into one, and the ends of their names in GGUF."""
HYPER_CONNECTIONS = {
    f"{module}_hyper_connection.{part}.weight": f"hc_{block}_{name}.weight"
    for module, block in (("attn", "attn"), ("mlp", "ffn"))
    for part, name in {**MIXER, "block_inject_weight": "inject"}.items()
}
INDEXER = "self_attn.indexer."
NGRAMS = "ple.ple_embedding."
TABLE = "model.ngram_embedding.weight"
"""The name that the n-gram embedding gets when its shards are joined. In GGUF it belongs to no layer."""
HASH_CONSTANTS = {
    "layer_multipliers": "ple.layer_multipliers",
    "ngram_heads_offsets": "ple.head_offsets",
    "ngram_heads_vocab_sizes": "ple.head_vocab_sizes",
}
"""The integer tensors that map n-grams to rows of that table, and their keys in GGUF's metadata."""
MAX_CONSTANT_BYTES = 1 << 12
FLASH_NEXT = replace(
    MIXTURE,
    name="qwen4exp",
    tensors={
        **MIXTURE.tensors,
        **HYPER_CONNECTIONS,
        **{f"{INDEXER}{part}_proj.weight": f"indexer.{part}_proj.weight" for part in "qk"},
        **{f"{INDEXER}{part}_layernorm.weight": f"indexer.{part}_norm.weight" for part in "qk"},
        **{f"ple.{part}_proj.weight": f"ple_{part}.weight" for part in ("key", "value")},
        **{f"ple.{part}.weight": f"ple_{part}.weight" for part in ("norm_key", "norm_query", "norm_conv", "conv1d")},
        **{f"mtp.hyper_connection_mixer.{part}.weight": f"nextn.hc_head_{name}.weight" for part, name in MIXER.items()},
    },
    global_tensors={
        TABLE: "per_layer_token_embd.weight",
        **{f"model.hyper_connection_mixer.{part}.weight": f"output_hc_{name}.weight" for part, name in MIXER.items()},
    },
    counts={
        **MIXTURE.counts,
        "hyper_connection.count": "hc_count",
        "hyper_connection.low_rank": "hc_lowrank",
        "attention.indexer.head_count": "indexer_n_heads",
        "attention.indexer.key_length": "indexer_head_dim",
        "attention.indexer.top_k": "indexer_budget",
    },
)


class Qwen4ExpConfig(Qwen35Config):
    architectures: ClassVar[Mapping[str, Architecture]] = {"qwen4_exp_text": FLASH_NEXT}

    def __init__(self, settings: Mapping[str, Any], place: str) -> None:
        super().__init__(settings, place)
        if self._settings.get("output_gate_type") != "sigmoid":
            raise self._unsupported("a linear attention whose output_gate_type is not sigmoid")
        if not self._settings.get("norm_topk_prob", True):
            raise self._unsupported("a router without norm_topk_prob")
        layers = self._settings.get("ple_layer_ids") or []
        if not isinstance(layers, list) or len(layers) > 1 or any(type(layer) is not int for layer in layers):
            raise self._unsupported(f"the ple_layer_ids {layers!r:.100}")
        self._ngram_layer: int | None = layers[0] - 1 if layers else None  # The config counts from 1.
        self._ngrams = f"model.layers.{self._ngram_layer}.{NGRAMS}"
        self._image_token = settings.get("image_token_id")

    def hyperparameters(self, tensors: Tensors) -> dict[str, Value]:
        values = super().hyperparameters(tensors)
        ratio = self._number("indexer_compress_ratio", maximum=self._number("max_position_embeddings"))
        values["attention.compress_ratios"] = np.where(values["attention.recurrent_layers"], 0, ratio).astype(np.int32)
        return values if self._ngram_layer is None else values | self._ngram_settings(tensors)

    def _ngram_settings(self, tensors: Tensors) -> dict[str, Value]:
        constants = {key: self._integers(self._ngrams + name, tensors) for name, key in HASH_CONSTANTS.items()}
        if not (ends := end_tokens(self._settings)):
            raise self._damaged("its eos_token_id, at which n-grams begin anew, is missing")
        width = self._number("ple_embed_dim", self._number("hidden_size"))
        image: dict[str, Value] = {"ple.image_token_id": self._image_token} if type(self._image_token) is int else {}
        return {
            "ple.layers": np.array([self._ngram_layer], np.int32),
            "ple.ngram_size": self._number("ngram_size"),
            "ple.heads_per_ngram": self._number("heads_per_ngram"),
            "ple.conv_kernel": self._number("ple_conv_kernel_size"),
            "ple.eos_token_id": ends[0],
            "embedding_length_per_layer_input": width // len(constants["ple.head_offsets"]),
            **constants,
            **image,
        }

    def _integers(self, name: str, tensors: Tensors) -> np.ndarray:
        tensor = tensors.get(name)
        if tensor is None or tensor.stored.dtype != "I64" or not 0 < tensor.stored.nbytes <= MAX_CONSTANT_BYTES:
            raise self._damaged(f"there is no short tensor {name} of 64-bit integers")
        return np.frombuffer(tensor.file.sample(tensor.stored.start, tensor.stored.nbytes), "<u8")

    def _fused(self, tensors: Tensors) -> Iterator[tuple[str, Source]]:
        """Fuse the tensors, with the n-gram table's shards and the MTP layer's two projections, and split the indexer's."""
        constants = {self._ngrams + name for name in HASH_CONSTANTS}
        sources = dict(super()._fused({name: tensor for name, tensor in tensors.items() if name not in constants}))
        if shards := [name for name in sources if name.startswith(f"{self._ngrams}ngram_embedding.")]:
            in_order = [f"{self._ngrams}ngram_embedding.shard_{index}.weight" for index in range(len(shards))]
            sources = {name: source for name, source in sources.items() if name not in shards}
            sources[TABLE] = self._stacked(in_order if len(shards) > 1 else shards, tensors)
        for name, source in sources.items():
            if name.endswith(f"{INDEXER}index_qk_proj.weight"):
                yield from self._indexer_projections(name, source)
            elif name.endswith("mtp.fc_embedding.weight"):
                hidden = sources.get(name.replace("fc_embedding", "fc_hidden"))
                if hidden is None or hidden.shape != source.shape:
                    raise self._damaged("mtp.fc_hidden.weight is missing, or differs in shape from mtp.fc_embedding.weight")
                yield name.replace("fc_embedding", "fc"), replace(source, shape=(source.rows, 2 * source.width), right=hidden)
            elif not name.endswith("mtp.fc_hidden.weight"):
                yield name, source

    def _indexer_projections(self, name: str, source: Source) -> Iterator[tuple[str, Source]]:
        head_size = self._number("indexer_head_dim")
        queries = self._number("indexer_n_heads") * head_size
        if source.rows != queries + head_size:
            raise self._damaged(f"its {name[:100]} has {source.rows} rows, and should have {queries + head_size}")
        for part, rows in (("q", range(queries)), ("k", range(queries, source.rows))):
            yield name.replace("index_qk", part), Source([Run(source.runs[0].tensor, rows)], (len(rows), source.width))
