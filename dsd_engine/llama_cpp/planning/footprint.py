"""The device and host memory that llama.cpp takes for each part of a GGUF model, from its header alone."""

import math
import platform
import re
import sys
from collections import Counter
from dataclasses import astuple, replace
from functools import cached_property, lru_cache

from dsd_core.errors import UsageError
from dsd_core.planning.memory.layout import PASS_ROWS
from dsd_core.planning.memory.model_parts import Ends, LayerParts, ModelParts
from dsd_core.planning.memory.packing import MemoryDemand
from dsd_engine.llama_cpp.kv_cache.session_kv import MAX_SAVED_INPUTS
from dsd_engine.llama_cpp.native.devices import CPU, Device
from dsd_engine.llama_cpp.native.tensor_names import EXPERTS, FEED_FORWARD
from dsd_engine.llama_cpp.sizing.full_attention import INITIAL_SEQUENCES
from dsd_engine.llama_cpp.sizing.sliding_window import max_window_tokens
from dsd_engine.model.memory_options import KV_CACHE_BITS, MemoryOptions
from dsd_engine.weights.gguf.cuts import EMBEDDING, HEAD, PER_LAYER_EMBEDDING, WINDOW, Cut, Cutter
from dsd_engine.weights.gguf.format import TENSOR_TYPES
from dsd_engine.weights.gguf.hyperparameters import Hyperparameters
from dsd_engine.weights.gguf.recurrent import MAX_CHECKPOINTS, SEQUENCES_PER_SESSION, STATES_PER_SESSION, reserved_states
from dsd_engine.weights.gguf.shared_kv import KV_SOURCES
from dsd_engine.weights.gguf.span_file import SpanFile

PATTERNED = ("gemma4", "mimo2", "step35", "flint", "kolibri1")
"""Architectures whose sliding layers llama.cpp reads from the file, besides those with a default period."""
REPACKED = ("Q4_0", "Q4_K", "IQ4_NL", "MXFP4")
"""Tensor types that llama.cpp rearranges for the CPU. A tied LM head is then a second copy of the embedding."""
REPACKED_ON_ARM = (*REPACKED, "Q5_K", "Q6_K", "Q8_0", "Q1_0")
"""The types that are repacked on Arm processors with dot-product instructions."""
KV_BLOCK = 32
"""Elements per block of a quantised KV cache. A block cannot span attention heads."""
FLASH_ATTENTION_HEAD_SIZES = frozenset({64, 96, 128, 256, 512, 576})
"""The head sizes with a CUDA kernel. A quantised KV cache forces flash attention, which for others would run on the CPU."""
TYPICAL_TOKENS = 8192
"""The session length by which the KV cache is apportioned to several devices, unless it has been planned."""
LAZY_ARCHITECTURES = ("gemma4", "qwen4exp", "deepseek41")
"""Architectures whose per-layer embeddings llama.cpp can read from the disk, row by row."""
MIN_LAZY_BYTES = 4 << 30
"""llama.cpp's own threshold for that. A smaller table is faster in memory."""
RELATIVE_BIAS, BIAS_BYTES = "attention.relative_length", 12
"""The key of models that bias attention by distance, and their compute buffer for each head, row and cached token. Two
float32 copies of the bias are live at once, and gaps in llama.cpp's allocator may take as much as another."""
DISTANCE_BYTES = 8
"""The bytes of a relative bias's int32 distances for each row and cached token, in the global and the sliding layers."""
SELECTION_BYTES = {
    "deepseek41": 22, "mistral-large4": 6, "deepseek32": 4, "glm-dsa": 4, "hy_v4": 4, "glm5-next": 14, "qwen4exp": 11,
}  # fmt: skip
"""The compute buffer of sparse attention's scores and masks for each row and cached token, measured on a CPU. The last two
score pools of tokens for each sequence, and their figures are for the sequences of one session."""
UPLOADED_TENSORS = 2
"""How many weight tensors from host memory a GPU's compute buffer holds at a time."""
CACHED_NAMES = 4096
"""More tensors than a model has. A plan sorts them again for each machine and type of KV cache."""
PRECISE_WEIGHT_BITS = 8
"""Weights with this many bits err so little that a q8_0 KV cache may add about as much again."""
KV_CONVERSION = (KV_CACHE_BITS["q8_0"] + KV_CACHE_BITS["f16"]) / KV_CACHE_BITS["q8_0"]
"""In every pass with kv_rows, CUDA reads a q8_0 KV cache and writes it as f16, and only then attends (`fattn.cu`)."""


class Footprint:
    """A model's memory needs. `device` is the fastest of those that may serve it."""

    def __init__(self, cutter: Cutter, device: Device, options: MemoryOptions) -> None:
        self._cutter = cutter
        self._device = device
        self._on_gpu = device.kind != CPU
        self._cpu_moe = options.cpu_moe and self._on_gpu
        self._layout = options.layout
        self._is_cache_quantised = options.kv_cache_type != "f16"
        model, family = cutter.model, cutter.family
        self._position_bytes = [int(nbytes * KV_CACHE_BITS[options.kv_cache_type] / 16) for nbytes in cutter.position_bytes]
        evicts = (family.period or model.architecture in PATTERNED) and not (options.swa_full or cutter.is_recurrent)
        slides = cutter.slides if evicts and cutter.slides is not None else [False] * model.stored_layers
        self._windows = [model.number(WINDOW) if is_sliding else 0 for is_sliding in slides]
        table = cutter.tensors.get(PER_LAYER_EMBEDDING)
        can_be_lazy = model.architecture in LAZY_ARCHITECTURES and not cutter.quirks.is_early
        self._lazy_bytes = table.nbytes if table and can_be_lazy and table.nbytes > MIN_LAZY_BYTES else 0

    @cached_property
    def parts(self) -> ModelParts:
        """The model as the memory planner sees it."""
        cutter, model = self._cutter, self._cutter.model
        weights, experts, feed_forward = Counter[str](), Counter[str](), Counter[str]()
        is_dense = not any(map(_is_expert, cutter.tensors))
        for name, tensor in cutter.tensors.items():
            (experts if _is_expert(name) else weights)[_part(name)] += tensor.nbytes
            feed_forward[_part(name)] += tensor.nbytes * (is_dense and _is_feed_forward(name))
        weights[PER_LAYER_EMBEDDING] -= self._lazy_bytes
        is_in_host = not self._on_gpu or self._device.shares_host_memory
        plans_snapshots = cutter.family.has_snapshots and cutter.family.shares_cells  # Separate caches take what is spare.
        layers = tuple(
            LayerParts(
                weights[f"blk.{layer}"],
                experts[f"blk.{layer}"],
                token_bytes=0 if self._windows[layer] else self._position_bytes[layer],
                window_token_bytes=self._position_bytes[layer] if self._windows[layer] else 0,
                session_bytes=reserved_states(is_in_host=is_in_host) * cutter.state_bytes[layer],
                host_session_bytes=0 if is_in_host else MAX_CHECKPOINTS * cutter.state_bytes[layer],
                feed_forward=feed_forward[f"blk.{layer}"],
                snapshot_bytes=cutter.state_bytes[layer] * plans_snapshots,
            )
            for layer in range(cutter.num_layers)
        )
        drafting = [f"blk.{cutter.num_layers + layer}" for layer in range(cutter.draft_layers)]
        logits = 4 * INITIAL_SEQUENCES * cutter.tensors["token_embd.weight"].shape[1]
        # Logits are an activation, and are copied to the output buffer.
        last = sum(weights[part] + experts[part] for part in drafting) + 2 * logits
        head, cpu_ends = weights[EMBEDDING if cutter.is_tied else HEAD], self._host_ends(weights, has_head=True)
        count, used = (int(model.by_layer(key, 0).max()) for key in ("expert_count", "expert_used_count"))
        largest = max((tensor.nbytes for name, tensor in cutter.tensors.items() if name.startswith("blk.")), default=0)
        return ModelParts(
            layers,
            cpu_ends=replace(cpu_ends, last=cpu_ends.last + last),
            host_ends=self._host_ends(weights, has_head=False),
            gpu_head=head + last,
            idle_gpu_head=head,
            active_share=min(1.0, used / count) if count and used else 1.0,
            window_tokens=max_window_tokens(max(self._windows)) if any(self._windows) else 0,
            common_bytes=weights[""] + self._blas_bytes(),
            row_bytes=self._row_bytes(),
            upload_bytes=0 if cutter.repeated else UPLOADED_TENSORS * largest,
            input_bytes=4 * cutter.hidden_size,
            max_saved_inputs=None if cutter.is_recurrent else MAX_SAVED_INPUTS,
            refused=cutter.refused,
            # Flash attention expands a quantised cache to 16 bits, one layer at a time. A GPU also mirrors the compressed keys
            # that its layers share with another device.
            scratch_token_bytes=cutter.widest_position_bytes * (self._is_cache_quantised or KV_SOURCES in model.values),
            bias_bytes=_bias_bytes(model),
            full_masks=1 + (_has_window_mask(cutter) and not any(self._windows)),
            lm_head_bytes=head,
            state_cells=reserved_states(is_in_host=is_in_host) * cutter.state_cells * cutter.family.shares_cells,
            session_states=SEQUENCES_PER_SESSION if is_in_host else STATES_PER_SESSION,
            repeated=tuple(cutter.repeated),
            kv_conversion=KV_CONVERSION * self._is_cache_quantised,
        )

    def _host_ends(self, weights: Counter[str], *, has_head: bool) -> Ends:
        """Return the host memory of the embedding and the LM head. Only Linux can release the one that a span does not use."""
        embedding, head, is_tied = weights[EMBEDDING], weights[HEAD], self._cutter.is_tied
        repacked = REPACKED_ON_ARM if platform.machine().lower() in ("aarch64", "arm64") else REPACKED
        is_repacked = TENSOR_TYPES[self._cutter.tensors["token_embd.weight"].type].name in repacked
        first = embedding + weights[PER_LAYER_EMBEDDING]
        last = has_head * (embedding * is_repacked if is_tied else head)
        if is_tied or self._cutter.serves_head:
            return Ends(first, last + embedding, embedding)
        if sys.platform == "linux":
            return Ends(first, last)
        return Ends(first + head, last + embedding, embedding + head)

    def lazy_bytes(self, cut: Cut) -> int:
        """Return the bytes of a span's lookup tables that stay on the disk."""
        return self._lazy_bytes * (PER_LAYER_EMBEDDING in cut.tensors)

    def describe(self, file: SpanFile, cut: Cut) -> SpanFile:
        """Return `file` with its KV cache sizes and the placement of its tensors."""
        layers, ends = file.layers, file.ends
        cpu_layers = self._layout.cpu_layers if self._layout and self._on_gpu else 0
        host_experts = self._layout.host_experts if self._layout else len(layers) * self._cpu_moe
        host_ffn = self._layout.host_ffn if self._layout else 0
        # With weights in host memory, llama.cpp uploads them for large batches, and would do so for an idle head too.
        has_device_head = ends or bool(cpu_layers or host_experts or host_ffn)
        unused = [name for name, piece in cut.tensors.items() if not piece.source]
        holes = [name for name in unused if not (has_device_head and name.startswith(HEAD))]
        on_host = [] if has_device_head else [name for name in cut.tensors if name.startswith((EMBEDDING, "output_norm."))]
        lazy_bytes = self.lazy_bytes(cut)
        weights, host_bytes = Counter[str](), -lazy_bytes * self._on_gpu
        for name, piece in cut.tensors.items():
            if name in holes:
                continue
            layer = int(name.split(".")[1]) if name.startswith("blk.") else math.inf
            is_spilled = layer < max(cpu_layers, host_experts * _is_expert(name), host_ffn * _is_feed_forward(name))
            is_apart = self._on_gpu and (is_spilled or name.startswith((EMBEDDING, PER_LAYER_EMBEDDING)))
            host_bytes += piece.nbytes * is_apart
            weights[_part(name)] += piece.nbytes * (not is_apart)
        if self._on_gpu and has_device_head and self._cutter.is_tied:
            weights[HEAD] += cut.tensors["token_embd.weight"].nbytes
        in_layers = [weights.pop(f"blk.{layer}", 0) for layer in range(len(layers))]
        in_layers[-1] += weights.total()
        widest = max((features for _, features in self._blas_matrices()), default=0)
        parts = self.parts
        demand = MemoryDemand.of(self._layout) if self._layout else MemoryDemand(TYPICAL_TOKENS, 1, PASS_ROWS)
        return replace(
            file,
            weight_bytes=file.weight_bytes - lazy_bytes,
            lazy_bytes=lazy_bytes,
            position_bytes=sum(self._position_bytes[layer] for layer in layers),
            window=max(self._windows[layer] for layer in layers),
            window_position_bytes=sum(self._position_bytes[layer] for layer in layers if self._windows[layer]),
            layer_weight_bytes=tuple(in_layers),
            layer_cache_bytes=tuple(parts.cache_bytes(parts.layers[layer], *astuple(demand)) for layer in layers),
            inseparable_layers=parts.inseparable_layers,
            host_weight_bytes=host_bytes,
            holes=tuple(holes),
            on_host=tuple(on_host),
            max_blas_features=min(widest, file.vocab_size - 1),  # an MLP may be wider than the LM head
        )

    def _blas_matrices(self) -> list[tuple[int, ...]]:
        """Return the [inputs, features] of the matrices that BLAS may take: those of the layers, except stacked experts."""
        if not self._device.uses_blas:
            return []
        layers = {f"blk.{layer}" for layer in range(self._cutter.num_layers)}
        return [each.shape for name, each in self._cutter.tensors.items() if _part(name) in layers and len(each.shape) == 2]

    def _blas_bytes(self) -> int:
        """Return the size of the buffer in which BLAS expands a matrix to float32."""
        return 4 * max((inputs * features for inputs, features in self._blas_matrices()), default=0)

    def _row_bytes(self) -> int:
        """Estimate the activations of one row of a pass: three tensors of the MLP's inner width, and several hidden states."""
        model, width = self._cutter.model, self._cutter.hidden_size
        dense = int(model.by_layer("feed_forward_length", 0).max())
        used, inner = (int(model.by_layer(key, 0).max()) for key in ("expert_used_count", "expert_feed_forward_length"))
        return 4 * (max(3 * dense, used * (3 * (inner or dense) + width)) + 6 * width)


def _has_window_mask(cutter: Cutter) -> bool:
    """Return whether llama.cpp gives some layers a mask for a sliding window or, in Llama 4, for chunks.

    It ignores the window of some plain families, and keeps it small where sequences share no cells.
    """
    model, family = cutter.model, cutter.family
    has_own_pattern = family.step > 1 or family.is_recurrent or not family.is_listed
    has_window = model.number(WINDOW, int(model.architecture == "llama4")) > 0
    return family.shares_cells and (cutter.slides is not None or (has_own_pattern and has_window))


def _bias_bytes(model: Hyperparameters) -> int:
    heads = int(model.by_layer("attention.head_count", 0).max())
    if RELATIVE_BIAS in model.values:
        return BIAS_BYTES * heads + DISTANCE_BYTES
    if model.architecture == "grok":  # Without flash attention, each head's scores are stored, and the mask too is float32.
        return 4 * heads + 2
    return SELECTION_BYTES.get(model.architecture, 0)


@lru_cache(maxsize=CACHED_NAMES)
def _is_expert(name: str) -> bool:
    return re.search(EXPERTS, name) is not None


@lru_cache(maxsize=CACHED_NAMES)
def _is_feed_forward(name: str) -> bool:
    return re.search(FEED_FORWARD, name) is not None


@lru_cache(maxsize=CACHED_NAMES)
def _part(name: str) -> str:
    """Return the layer, embedding or LM head that a tensor belongs to, or "" if every span has it."""
    if name.startswith("blk."):
        return ".".join(name.split(".")[:2])
    return next((part for part in (EMBEDDING, HEAD, PER_LAYER_EMBEDDING) if name.startswith(part)), "")


def require_quantisable_cache(model: Hyperparameters) -> None:
    """Raise UsageError if llama.cpp cannot quantise this model's KV cache."""
    if problem := _why_not_quantisable(model):
        raise UsageError(problem, "leave --kv-cache-type out")


def suits_quantised_cache(cutter: Cutter) -> bool:
    """Return whether any GPU can attend to this model's KV cache in q8_0, and that errs far less than its weights do."""
    model, family = cutter.model, cutter.family
    is_possible = not _why_not_quantisable(model) and set(_head_sizes(model)) <= FLASH_ATTENTION_HEAD_SIZES
    return is_possible and family.is_listed and family.tolerates_quantised_kv and cutter.bits_per_weight < PRECISE_WEIGHT_BITS


def _head_sizes(model: Hyperparameters) -> list[int]:
    default = model.number("embedding_length") // max(1, int(model.by_layer("attention.head_count").max()))
    sizes = [model.number(f"attention.{what}_length", default) for what in ("key", "value")]
    sizes += [model.number(f"attention.{what}", 0) for what in ("key_length_swa", "value_length_swa", "indexer.key_length")]
    return list(filter(None, sizes))


def _why_not_quantisable(model: Hyperparameters) -> str:
    if any(size % KV_BLOCK for size in _head_sizes(model)):
        return f"a quantised KV cache needs a head size that is a multiple of {KV_BLOCK}"
    if model.architecture == "grok":
        return "a quantised KV cache needs flash attention, which grok cannot use"
    return ""
