"""Split a GGUF model into spans, with metadata and tensors that make llama.cpp compute the same as in the full model.

    whole     token_embd | blk.0 ... blk.9 ... blk.19 ... | output_norm, output
    a span                 blk.0 ... blk.9                   with layer indices and counts renumbered

Tensors that llama.cpp requires but the span never reads are sparse holes in its file, and use no disk space.
"""

import itertools
import math
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from functools import cached_property, lru_cache

import numpy as np
from numpy.typing import NDArray

from dsd_core.errors import InvalidSpan
from dsd_engine.weights.gguf.families import Family, family_of
from dsd_engine.weights.gguf.format import TENSOR_TYPES, TYPES_SINCE_1_0, TensorShape, Value, damaged, encode
from dsd_engine.weights.gguf.hyperparameters import Hyperparameters
from dsd_engine.weights.gguf.llama_version import V1_0, LlamaVersion
from dsd_engine.weights.gguf.looped_layers import repeated_layers, with_repeats
from dsd_engine.weights.gguf.quirks import NO_QUIRKS, Quirks
from dsd_engine.weights.gguf.recurrent import (
    COMPRESS_RATIOS,
    INDEXED_RATIO,
    STATES_PER_SESSION,
    attention_layers,
    recurrent_layers,
    state_bytes,
)
from dsd_engine.weights.gguf.rope_scaling import max_positions
from dsd_engine.weights.gguf.shared_kv import KV_SOURCES, compressed_rows, earliest_sources, renumbered_sources

WINDOW = "attention.sliding_window"
PATTERN = "attention.sliding_window_pattern"
DRAFT_LAYERS = "nextn_predict_layers"
ATTENTION_INTERVAL, INDEXER_TYPES = "full_attention_interval", "attention.indexer.types"
PER_LAYER_EMBEDDING = "per_layer_token_embd.weight"
PER_LAYER_KEYS = ("ple.", "engram.", "embedding_length_per_layer_input")
"""Metadata key prefixes of per-layer embeddings. They are looked up by token id, so only the first span has them."""
LITE_SIZES = (26, 27)
"""Layer counts by which llama.cpp recognises DeepSeek's Lite models."""
SCALED_BY_WIDTH = {"gemma2": 46, "gemma3": 62}
"""Layer counts by which llama.cpp recognises the Gemma models that scale attention by hidden size per head."""
EARLY_EXITS = {"qwen35": "h_pre_norm", "qwen35moe": "h_pre_norm"}
"""The name of the last layer's output in early llama.cpp releases, where it differs."""
ROPE_BASE = 10_000.0
"""The RoPE base frequency used when a GGUF file specifies none."""
WINDOW_SPARE_CELLS = 4096 + 256
"""The cells that llama.cpp adds to a sequence's own sliding window at most: the rows of the largest pass, and padding."""
MAX_PLACEHOLDER_TOKENS = 1 << 21
"""Several times any real vocabulary. It bounds the memory that a peer's header can claim."""

EMBEDDING, HEAD, LONG_ROPE, SHORT_ROPE = "token_embd.", "output.", "rope_factors_long.weight", "rope_factors_short.weight"


@dataclass(frozen=True, slots=True)
class Piece(TensorShape):
    """A tensor of a span file, with a reference to the full model's tensor that supplies its data."""

    source: str
    """Name of the full model's tensor to copy; "" for an unused tensor, which is left as a sparse hole."""


@dataclass(frozen=True, slots=True)
class Cut:
    """The plan of a span file: its metadata, its tensors, and the graph tensors where hidden states enter and leave."""

    metadata: Mapping[str, bytes]
    tensors: Mapping[str, Piece]
    entry: str
    exit: str

    @property
    def weight_bytes(self) -> int:
        return sum(piece.nbytes for piece in self.tensors.values() if piece.source)


class Cutter:
    """Splits a GGUF model into spans of layers. Construction raises UnsupportedModel for an unsupported architecture."""

    def __init__(self, model: Hyperparameters, tensors: Mapping[str, TensorShape], *, quirks: Quirks = NO_QUIRKS) -> None:
        self.model = model
        self.tensors = tensors
        self.num_layers = model.num_layers
        self.family = family_of(model)
        self.slides = _sliding_layers(model, self.family)
        # If llama.cpp hard-codes the pattern, the metadata does not say which layers use a sliding window.
        has_windows = self.slides is not None or (self.family.step > 1 and model.number(WINDOW, 0) > 0)
        self._is_whole = has_windows and (quirks.is_early or (quirks.ignores_patterns and self.family.period > 0))
        self._step = math.lcm(self.family.step, max(1, model.number("interleave_moe_layer_step", 1)))
        if quirks.is_early:
            self._step = math.lcm(self._step, max(1, model.number(ATTENTION_INTERVAL, 1)))
        self._recurrent = recurrent_layers(model, tensors)
        self._attends = attention_layers(model, tensors)
        self._indexers = _indexer_layers(model)
        self._sources: list[int] = earliest_sources(model).tolist()
        self.repeated = repeated_layers(model)
        self.quirks = quirks
        self.serves_head = False
        self.draft_layers = 0

    def for_head(self, model: Hyperparameters, tensors: Mapping[str, TensorShape], *, draft_layers: int) -> "Cutter":
        """Return a cutter whose last span keeps what a draft head needs: the embedding, and `draft_layers` MTP layers."""
        cutter = Cutter(model, tensors, quirks=self.quirks)
        cutter.serves_head, cutter.draft_layers = True, draft_layers
        return cutter

    def with_quirks(self, quirks: Quirks) -> "Cutter":
        """Return a cutter for a llama.cpp release with `quirks`, which allows only the spans that it computes correctly."""
        return self if quirks == self.quirks else Cutter(self.model, self.tensors, quirks=quirks)

    @property
    def is_tied(self) -> bool:
        """Whether the LM head shares its weights with the token embedding."""
        return "output.weight" not in self.tensors

    @cached_property
    def bits_per_weight(self) -> float:
        """The mean over the layers' tensors. A file's name may claim fewer, since narrow tensors fall back to wider types."""
        tensors = [tensor for name, tensor in self.tensors.items() if name.startswith("blk.")]
        return 8 * sum(tensor.nbytes for tensor in tensors) / max(1, sum(math.prod(tensor.shape) for tensor in tensors))

    @property
    def newest_feature(self) -> tuple[str, LlamaVersion]:
        """The model's architecture or tensor type that llama.cpp gained last, and the first version that has it."""
        types = [(TENSOR_TYPES[each.type].name, V1_0) for each in self.tensors.values() if each.type in TYPES_SINCE_1_0]
        return max([(self.model.architecture, self.family.min_version), *types], key=lambda feature: feature[1])

    @property
    def is_recurrent(self) -> bool:
        return self.family.is_recurrent

    @property
    def streams(self) -> int:
        """The number of residual streams. Hyper-connections have several."""
        return max(1, self.model.number("hyper_connection.count", 1))

    @property
    def hidden_size(self) -> int:
        """The width of the hidden states between layers."""
        return self.model.number("embedding_length") * (self.streams + bool(self.family.merged_streams))

    @property
    def vocab_size(self) -> int:
        """The logits per row. llama.cpp drops those of an LM head's padding if the file declares it."""
        rows = self.tensors["token_embd.weight"].shape[1]
        return min(rows, self.model.number("vocab_size_unpadded", 0) or rows)

    @cached_property
    def state_bytes(self) -> list[int]:
        """Bytes of one sequence's recurrent state for each layer, shape [stored_layers]."""
        if KV_SOURCES in self.model.values:  # Each sequence has a window of uncompressed keys in every layer.
            cells = self.model.number(WINDOW) + WINDOW_SPARE_CELLS
            return [cells * self.model.number("attention.key_length") * ELEMENT_BYTES] * self.model.stored_layers
        states = state_bytes(self.model, self._recurrent, self.widest_position_bytes // ELEMENT_BYTES)
        states = with_repeats(states, self.repeated)
        return [state + self.state_cells * nbytes for state, nbytes in zip(states, self.position_bytes, strict=True)]

    @property
    def state_cells(self) -> int:
        """The KV cells that the worker adds for each recurrent state: a sliding window, if the model has one."""
        has_window = self.is_recurrent and self.slides is not None
        return self.model.number(WINDOW) if has_window else 0

    @cached_property
    def position_bytes(self) -> list[int]:
        """KV cache bytes per token for each layer, shape [stored_layers]. The last includes those of repeated layers."""
        return with_repeats(self._own_position_bytes, self.repeated)

    @property
    def widest_position_bytes(self) -> int:
        """The most KV cache bytes per token that one run of a layer reads."""
        return max(self._own_position_bytes)

    @cached_property
    def _own_position_bytes(self) -> list[int]:
        # Sparse attention also caches its indexer's key. An indexer that pools keys stores up to three vectors per token.
        vectors = 3 if self.is_recurrent and self.family.shares_cells else 1
        indexer = vectors * self.model.number("attention.indexer.key_length", 0) * ELEMENT_BYTES
        nbytes, layers = position_bytes(self.model, self.slides) + indexer, np.arange(self.num_layers)
        if KV_SOURCES in self.model.values:  # Each of a session's states has a copy.
            row = self.model.number("attention.key_length") * ELEMENT_BYTES + indexer
            nbytes[layers] = STATES_PER_SESSION * row * compressed_rows(self.model)
        elif self.model.architecture == "mistral-large4":
            indexes = True if self._indexers is None else self._indexers[layers]
            nbytes[layers] = (nbytes[layers] - indexer) * (layers == self._sources) + indexer * indexes
        return [int(each) for each in nbytes * self._attends]

    @cached_property
    def refused(self) -> frozenset[range]:
        """The layer ranges that placement avoids: those that cannot be served, and first spans that could serve only text."""
        ends = itertools.combinations(range(self.num_layers + 1), 2)
        deepstack_layers = self.family.vision.deepstack_layers if self.family.vision else 0
        text_only = (range(stop) for stop in range(1, min(deepstack_layers, self.num_layers)))
        return frozenset(span for span in itertools.starmap(range, ends) if not self.allows(span)).union(text_only)

    @property
    def can_use_original_file(self) -> bool:
        """Whether the original file can serve the full model. LongRoPE files cannot: their factors vary with the context size.
        """
        return LONG_ROPE not in self.tensors

    def cut(self, span: range) -> Cut:
        """Plan the span file for a range of layers. Raises InvalidSpan, listing the valid split points, if it is not allowed.
        """
        self.require(span)
        starts, ends = span.start == 0, span.stop == self.num_layers
        stored = range(span.start, span.stop + self.draft_layers * ends)
        changes = {**self._changes(stored), "vocab_size": self._rows(span)}
        if stored != span:
            changes[DRAFT_LAYERS] = self.draft_layers
        names = {"general.architecture": encode(self.model.architecture), "tokenizer.ggml.model": encode("none")}
        if self.vocab_size < self._rows(span):
            names |= _placeholder_tokenizer(self.vocab_size, self.model.file)
        metadata = names | dict(self.model.stored) | {self.model.key(name): encode(value) for name, value in changes.items()}
        if not starts and "ple.layers" in self.model.values:
            omitted = tuple(map(self.model.key, PER_LAYER_KEYS))
            metadata = {key: value for key, value in metadata.items() if not key.startswith(omitted)}
        last = len(span) - 1
        entry, exit = "" if starts else self.family.entry, "" if ends else self.family.exit.format(last=last)
        if exit and self.quirks.is_early:
            exit = EARLY_EXITS.get(self.model.architecture, exit)
        return Cut(metadata, dict(self._pieces(stored)), entry, exit)

    def require(self, span: range) -> None:
        if not 0 <= span.start < span.stop <= self.num_layers:
            raise InvalidSpan(f"there are no layers {span.start}:{span.stop}", f"the model has 0:{self.num_layers}")
        if self.allows(span):
            return
        borders = [
            layer
            for layer in range(1, self.num_layers)
            if self.allows(range(layer)) and self.allows(range(layer, self.num_layers))
        ]
        where = f"cut it at {_format_layers(borders)}" if borders else f"serve all of its layers, 0:{self.num_layers}"
        why = f"have no {kind} layer and " if (kind := self._missing_kind(span)) else ""
        raise InvalidSpan(
            f"layers {span.start}:{span.stop} of a {self.model.architecture} model {why}cannot be served alone", where
        )

    def allows(self, span: range) -> bool:
        """Return whether llama.cpp computes the layers of `span` in isolation as it does within the full model."""
        if span == range(self.num_layers):
            return True
        fits = all(border % self._step == 0 or border == self.num_layers for border in (span.start, span.stop))
        return (
            fits
            and not self._is_whole
            and len(span) >= self.family.least
            and not self.family.never(self.model)
            and not (self._is_latent and self.model.number("attention.q_lora_rank", 0) and len(span) in LITE_SIZES)
            and (self.slides is None or bool(self.family.can_be_global) or bool(self.slides[span.start : span.stop].any()))
            and not self._missing_kind(span)
            and not any(0 < border < self._token_layers for border in (span.start, span.stop))
            and self._has_first_indexer(span)
            and not any(min(self._sources[border:], default=border) < border for border in (span.start, span.stop))
        )

    def _has_first_indexer(self, span: range) -> bool:
        """Return whether a span's first attention layer selects its own tokens, and so needs none from the span before."""
        if self._indexers is None:
            return True
        return all(self._indexers[layer] for layer in itertools.islice(filter(self._attends.__getitem__, span), 1))

    def _missing_kind(self, span: range) -> str:
        """Return a kind of layer that the model has and the span lacks, or "". llama.cpp aborts on an unused input."""
        kinds = {"attention": self._attends, "recurrent": self._recurrent} if self.is_recurrent else {}
        if self.is_recurrent and isinstance(ratios := self.model.values.get(COMPRESS_RATIOS), np.ndarray):
            kinds["sparse-attention"] = ratios > 0 if KV_SOURCES in self.model.values else ratios == INDEXED_RATIO
        if self.model.architecture in ("mistral-large4", "flint"):
            kinds["RoPE"] = self.model.by_layer("attention.rope_pattern", 1) > 0
        return next((kind for kind, has in kinds.items() if has.any() and not has[span.start : span.stop].any()), "")

    @cached_property
    def _token_layers(self) -> int:
        """The number of leading layers that must stay in the first span, because the last of them reads token ids."""
        embedded = self.model.values.get("ple.layers")
        last = int(embedded.max()) if isinstance(embedded, np.ndarray) and embedded.size else -1
        return max(last + 1, self.model.number("hash_layer_count", 0))

    @property
    def _is_latent(self) -> bool:
        return self.model.architecture in ("deepseek2", "mistral4")

    def _rows(self, span: range) -> int:
        """Return a span file's vocabulary size. A middle span gets 1, because llama.cpp rejects an empty vocabulary."""
        is_inner = span.start > 0 and span.stop < self.num_layers
        return 1 if is_inner else self.tensors["token_embd.weight"].shape[1]

    def _changes(self, span: range) -> dict[str, Value]:
        """Return the metadata values that a span file overrides in the full model's metadata."""
        model = self.model
        if not self.family.is_listed:
            return {}
        changes: dict[str, Value] = {name: value[span.start : span.stop] for name, value in _arrays_by_layer(model)}
        changes |= {"block_count": len(span), **renumbered_sources(model, span)}
        changes |= {name: 0 for name in (DRAFT_LAYERS, "n_deepstack_layers") if name in model.values}
        for name in ("leading_dense_block_count", "hash_layer_count"):
            if name in model.values:
                changes[name] = max(0, model.number(name) - span.start)
        if self.is_recurrent and model.architecture.startswith("qwen"):
            changes["attention.recurrent_layers"] = self._recurrent[span.start : span.stop]
        if self._indexers is not None:
            changes[INDEXER_TYPES] = self._indexers[span.start : min(span.stop, self.num_layers)]  # without MTP layers
        if self.family.scales_embeddings and span.start:
            changes["embedding_scale"] = 1.0  # even if the key is absent, since llama.cpp has its own defaults
        if model.architecture == "minicpm" and "residual_scale" not in model.values:
            changes["residual_scale"] = float(np.float32(1.4) / np.sqrt(np.float32(self.num_layers)))  # llama.cpp's default
        if self._is_latent:
            changes |= self._inferred_settings()
        if SCALED_BY_WIDTH.get(model.architecture) == self.num_layers and len(span) < self.num_layers:
            heads, width = model.number("attention.head_count"), model.number("embedding_length")
            changes["rope.scaling.attn_factor"] = (model.number("attention.key_length") * heads / width) ** 0.25
        if self.slides is not None:
            changes |= self._window(self.slides[span.start : span.stop])
        return changes

    def _inferred_settings(self) -> dict[str, Value]:
        """Return explicit values for the DeepSeek-style settings that llama.cpp would otherwise infer from the layer count."""
        is_flash = self.num_layers == 47 and self.tensors["token_embd.weight"].shape[1] == 154_880
        gating = self.model.number("expert_gating_func", 2 if is_flash else 1)
        return {"attention.q_lora_rank": self.model.number("attention.q_lora_rank", 0), "expert_gating_func": gating}

    def _window(self, slides: NDArray[np.bool_]) -> dict[str, Value]:
        """Return a span's per-layer sliding-window metadata. If no layer slides, the window is set to mask nothing."""
        if slides.any():
            return {PATTERN: slides}
        if self.family.can_be_global == "no window":
            return {PATTERN: slides, WINDOW: 0}
        whole: dict[str, Value] = {PATTERN: ~slides, WINDOW: max_positions(self.model)}
        return whole | {"rope.freq_base_swa": self.model.fraction("rope.freq_base", ROPE_BASE)}

    def _pieces(self, span: range) -> Iterator[tuple[str, Piece]]:
        for name, tensor in self.tensors.items():
            if name.startswith("blk."):
                _, layer, rest = name.split(".", 2)
                if int(layer) in span or not self.family.is_listed:
                    yield f"blk.{int(layer) - span.start}.{rest}", Piece(tensor.type, tensor.shape, name)
            elif name.startswith((EMBEDDING, HEAD)):
                yield name, self._outer_piece(name, tensor, span)
            elif name == PER_LAYER_EMBEDDING and span.start:
                continue
            elif name == SHORT_ROPE and LONG_ROPE in self.tensors:  # always use the long factors, so that all spans agree
                yield name, Piece(tensor.type, tensor.shape, LONG_ROPE)
            elif name != "rope_freqs.weight" or not self._omits_rope_factors(span):
                yield name, Piece(tensor.type, tensor.shape, name)

    def _outer_piece(self, name: str, tensor: TensorShape, span: range) -> Piece:
        """Plan an embedding or LM head tensor: a full copy if the span uses it, otherwise a sparse hole."""
        starts, ends = span.start == 0, span.stop >= self.num_layers
        is_read = ends if name.startswith(HEAD) else starts or (ends and (self.is_tied or self.serves_head))
        shape = (*tensor.shape[:-1], min(tensor.shape[-1], self._rows(span)))
        return Piece(tensor.type, shape, name if is_read else "")

    def _omits_rope_factors(self, span: range) -> bool:
        """Return whether a span must omit RoPE factors that only global layers use. llama.cpp rejects unused tensors."""
        if self.model.architecture not in ("gemma4", "lfm3") or self.slides is None:
            return False
        return bool((self.slides | self._recurrent)[span.start : span.stop].all())


@lru_cache(maxsize=1)
def _placeholder_tokenizer(vocab_size: int, file: str) -> dict[str, bytes]:
    """Return the metadata of a tokenizer that only has a size. Without one, llama.cpp counts the padding as tokens."""
    if vocab_size > MAX_PLACEHOLDER_TOKENS:
        raise damaged(file, f"its vocabulary has more than {MAX_PLACEHOLDER_TOKENS} tokens")
    tokens = [f"<0x{token:02X}>" for token in range(vocab_size)]
    return {"tokenizer.ggml.model": encode("llama"), "tokenizer.ggml.tokens": encode(tokens)}


def _sliding_layers(model: Hyperparameters, family: Family) -> NDArray[np.bool_] | None:
    """Return a mask [stored_layers] of the sliding-window layers, or None if the model has no such pattern."""
    if not model.number(WINDOW, 0) or not (family.period or PATTERN in model.values):
        return None
    pattern = model.values.get(PATTERN, family.period)
    if isinstance(pattern, np.ndarray):
        return model.by_layer(PATTERN).astype(np.bool_)
    period = model.number(PATTERN, family.period)
    places = np.arange(model.stored_layers) % max(1, period)
    return places > 0 if family.is_first_global else places < period - 1


def _indexer_layers(model: Hyperparameters) -> NDArray[np.bool_] | None:
    """Return a mask of the layers with their own sparse-attention indexer, or None. The others reuse the previous one's."""
    if model.architecture not in ("glm-dsa", "glm5-next", "hy_v4", "mistral-large4"):
        return None
    if isinstance(types := model.values.get(INDEXER_TYPES), np.ndarray) and len(types) >= model.num_layers:
        return types.astype(np.bool_)
    if model.architecture != "glm-dsa":
        return None
    layers = np.arange(model.stored_layers)
    is_before_5_2 = model.number("context_length") < 1 << 20  # how llama.cpp tells the releases of GLM apart
    return np.asarray(is_before_5_2 | (layers < 2) | (layers % 4 == 2))


def _arrays_by_layer(model: Hyperparameters) -> Iterator[tuple[str, NDArray[np.generic]]]:
    for name, value in model.values.items():
        if not isinstance(value, np.ndarray) or "sections" in name or name.startswith(PER_LAYER_KEYS):
            continue
        if len(value) in (model.stored_layers, model.num_layers) or name == COMPRESS_RATIOS:
            yield name, value


def _format_layers(borders: list[int]) -> str:
    """Format layer numbers for a message, collapsing consecutive runs: "2, 4 to 7"."""
    runs: list[list[int]] = []
    for border in borders:
        if runs and runs[-1][-1] == border - 1:
            runs[-1].append(border)
        else:
            runs.append([border])
    return ", ".join(str(run[0]) if len(run) == 1 else f"{run[0]} to {run[-1]}" for run in runs)


ELEMENT_BYTES = 2
"""Bytes per element of the KV cache, which is stored in 16 bits."""


def position_bytes(model: Hyperparameters, slides: NDArray[np.bool_] | None) -> NDArray[np.int64]:
    """Return the KV cache bytes per token of each layer, [stored_layers]. `slides` marks any sliding-window layers."""
    heads = model.by_layer("attention.head_count")
    key_value_heads = model.by_layer("attention.head_count_kv", int(heads[0]))
    width = model.number("embedding_length") // max(1, int(heads[0]))
    keys, values = (_widths(model, f"attention.{what}_length", width, slides) for what in ("key", "value"))
    if model.number("attention.key_length_mla", 0):  # latent attention keeps one vector for both
        values = np.zeros_like(values)
    return key_value_heads * (keys + values) * ELEMENT_BYTES


def _widths(model: Hyperparameters, name: str, default: int, slides: NDArray[np.bool_] | None) -> NDArray[np.int64]:
    """Return the key or value head dimension of each layer, [stored_layers]. It may be smaller in sliding-window layers."""
    widths = np.full(model.stored_layers, model.number(name, default))
    if slides is not None and f"{name}_swa" in model.values:
        widths[slides] = model.number(f"{name}_swa")
    return widths
