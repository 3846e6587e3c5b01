"""The device and host memory that llama.cpp takes for each part of a GGUF model, from its header alone."""

import re
import sys
from collections import Counter
from dataclasses import replace

from dsd_core.backends.llama_cpp.devices import CPU, Device
from dsd_core.backends.llama_cpp.session_kv import MAX_SAVED_INPUTS
from dsd_core.backends.llama_cpp.sliding_window import max_window_tokens
from dsd_core.backends.llama_cpp.span import INITIAL_SEQUENCES
from dsd_core.backends.llama_cpp.worker.context import MAX_PASS_ROWS, max_rows_with_logits
from dsd_core.backends.llama_cpp.worker.tensor_placement import EXPERTS
from dsd_core.errors import UsageError
from dsd_core.gguf.cuts import EMBEDDING, HEAD, PER_LAYER_EMBEDDING, WINDOW, Cut, Cutter
from dsd_core.gguf.format import TENSOR_TYPES
from dsd_core.gguf.hyperparameters import Hyperparameters
from dsd_core.gguf.recurrent import STATES_PER_SESSION
from dsd_core.gguf.span_file import SpanFile
from dsd_core.model.memory_options import KV_CACHE_BITS, MemoryOptions
from dsd_core.pipelines.placement import ModelSize

PATTERNED = ("gemma4", "mimo2", "step35")
"""Architectures whose sliding layers llama.cpp reads from the file, besides those with a default period."""
REPACKED = ("Q4_0", "Q4_K", "IQ4_NL", "MXFP4")
"""Tensor types that llama.cpp rearranges for the CPU. A tied LM head is then a second copy of the embedding."""
KV_BLOCK = 32
"""Elements per block of a quantised KV cache. A block cannot span attention heads."""
TYPICAL_TOKENS = 8192
"""The session length by which the KV cache is apportioned to several GPUs."""


class Footprint:
    """A model's memory needs on one kind of device."""

    def __init__(self, cutter: Cutter, device: Device, options: MemoryOptions) -> None:
        self._cutter = cutter
        self._device = device
        self._on_gpu = device.kind != CPU
        self._cpu_moe = options.cpu_moe and self._on_gpu
        model, family = cutter.model, cutter.family
        self._position_bytes = [int(nbytes * KV_CACHE_BITS[options.kv_cache_type] / 16) for nbytes in cutter.position_bytes]
        evicts = (family.period or model.architecture in PATTERNED) and not (options.swa_full or cutter.is_recurrent)
        slides = cutter.slides if evicts and cutter.slides is not None else [False] * model.stored_layers
        self._windows = [model.number(WINDOW) if is_sliding else 0 for is_sliding in slides]

    def size(self, tokens: int, sessions: int) -> ModelSize:
        """Return the bytes that each part needs for `sessions` sessions of `tokens` tokens."""
        cutter, layers = self._cutter, range(self._cutter.num_layers)
        weights, experts = Counter[str](), Counter[str]()
        for name, tensor in cutter.tensors.items():
            (experts if self._is_host_expert(name) else weights)[_part(name)] += tensor.nbytes
        caches = [sessions * self._cache_bytes(layer, tokens) for layer in layers]
        in_layers = tuple(weights[f"blk.{layer}"] + caches[layer] for layer in layers)
        replay = 4 * cutter.hidden_size * sessions * (tokens if cutter.is_recurrent else min(tokens, MAX_SAVED_INPUTS))
        outer, idle = self._host_outer(weights), self._idle_logits_bytes()
        outer = replace(outer, embedding=outer.embedding + idle, shared=outer.shared + idle)
        if self._on_gpu:
            head = weights[EMBEDDING if cutter.is_tied else HEAD]
            size = ModelSize(in_layers, head * self._cpu_moe, head, shared=head * self._cpu_moe)
            host = replace(outer, layers=tuple(experts[f"blk.{layer}"] for layer in layers), buffers=replay)
        else:
            size = replace(outer, layers=in_layers, buffers=replay)
            host = None
        logits = 4 * INITIAL_SEQUENCES * cutter.tensors["token_embd.weight"].shape[1]
        drafting = sum(weights[f"blk.{layers.stop + layer}"] for layer in range(cutter.draft_layers))
        return replace(
            size,
            head=size.head + drafting + 2 * logits,  # logits are an activation, and are copied to the output buffer
            buffers=size.buffers + weights[""] + self._buffer_bytes() + self._blas_bytes(),
            refused=cutter.refused,
            caches=tuple(caches),
            host=host,
            is_in_host=self._device.shares_host_memory,
        )

    def _host_outer(self, weights: Counter[str]) -> ModelSize:
        """Return the host memory of the embedding and the LM head. Only Linux can release the one that a span does not use."""
        embedding, head, is_tied = weights[EMBEDDING], weights[HEAD], self._cutter.is_tied
        is_repacked = TENSOR_TYPES[self._cutter.tensors["token_embd.weight"].type].name in REPACKED
        first = embedding + weights[PER_LAYER_EMBEDDING]
        last = 0 if self._on_gpu else embedding * is_repacked if is_tied else head
        if is_tied or self._cutter.serves_head:
            return ModelSize((), first, last + embedding, shared=embedding)
        if sys.platform == "linux":
            return ModelSize((), first, last)
        return ModelSize((), first + head, last + embedding, shared=embedding + head)

    def _idle_logits_bytes(self) -> int:
        """Return at most how much host memory the first of several spans takes for logits that it never computes."""
        if not self._cutter.quirks.is_early and not self._cutter.is_recurrent:
            return 0  # All but early releases allocate none if the context returns embeddings.
        tensors = self._cutter.tensors
        vocab_size = tensors["token_embd.weight"].shape[1]
        return 4 * vocab_size * max_rows_with_logits(sum(tensor.nbytes for tensor in tensors.values()), vocab_size)

    def describe(self, file: SpanFile, cut: Cut) -> SpanFile:
        """Return `file` with its KV cache sizes and the placement of its tensors."""
        layers, ends = file.layers, file.layers.stop == file.num_layers
        # With experts in host memory, llama.cpp uploads host weights for large batches, and would do so for an idle head too.
        has_device_head = ends or self._cpu_moe
        unused = [name for name, piece in cut.tensors.items() if not piece.source]
        holes = [name for name in unused if not (has_device_head and name.startswith(HEAD))]
        on_host = [] if has_device_head else [name for name in cut.tensors if name.startswith((EMBEDDING, "output_norm."))]
        weights, host_bytes = Counter[str](), 0
        for name, piece in cut.tensors.items():
            if name in holes:
                continue
            if self._on_gpu and (self._is_host_expert(name) or name.startswith((EMBEDDING, PER_LAYER_EMBEDDING))):
                host_bytes += piece.nbytes
            else:
                weights[_part(name)] += piece.nbytes
        if self._on_gpu and has_device_head and self._cutter.is_tied:
            weights[HEAD] += cut.tensors["token_embd.weight"].nbytes
        in_layers = [weights.pop(f"blk.{layer}") for layer in range(sum(part.startswith("blk.") for part in weights))]
        in_layers[-1] += weights.total()
        widest = max((features for _, features in self._blas_matrices()), default=0)
        return replace(
            file,
            position_bytes=sum(self._position_bytes[layer] for layer in layers),
            window=max(self._windows[layer] for layer in layers),
            window_position_bytes=sum(self._position_bytes[layer] for layer in layers if self._windows[layer]),
            layer_weight_bytes=tuple(in_layers),
            layer_cache_bytes=tuple(self._cache_bytes(layer, TYPICAL_TOKENS) for layer in layers),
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

    def _is_host_expert(self, name: str) -> bool:
        return self._cpu_moe and re.search(EXPERTS, name) is not None

    def _cache_bytes(self, layer: int, tokens: int) -> int:
        """Return the bytes of one session's KV cache and recurrent states in a layer."""
        if window := self._windows[layer]:
            tokens = min(tokens, max_window_tokens(window))
        return tokens * self._position_bytes[layer] + STATES_PER_SESSION * self._cutter.state_bytes[layer] * (tokens > 0)

    def _buffer_bytes(self) -> int:
        """Estimate the activations of a full pass: three tensors of the MLP's inner width, and several hidden states."""
        model, width = self._cutter.model, self._cutter.hidden_size
        dense = int(model.by_layer("feed_forward_length", 0).max())
        used, inner = (int(model.by_layer(key, 0).max()) for key in ("expert_used_count", "expert_feed_forward_length"))
        return 4 * MAX_PASS_ROWS * (max(3 * dense, used * (3 * (inner or dense) + width)) + 6 * width)


def _part(name: str) -> str:
    """Return the layer, embedding or LM head that a tensor belongs to, or "" if every span has it."""
    if name.startswith("blk."):
        return ".".join(name.split(".")[:2])
    return next((part for part in (EMBEDDING, HEAD, PER_LAYER_EMBEDDING) if name.startswith(part)), "")


def require_quantisable_cache(model: Hyperparameters) -> None:
    """Raise UsageError if llama.cpp cannot quantise this model's KV cache."""
    default = model.number("embedding_length") // max(1, int(model.by_layer("attention.head_count").max()))
    widths = [model.number(f"attention.{what}_length", default) for what in ("key", "value")]
    widths += [model.number(f"attention.{what}", 0) for what in ("key_length_swa", "value_length_swa", "indexer.key_length")]
    if any(width % KV_BLOCK for width in widths):
        raise UsageError(f"a quantised KV cache needs a head size that is a multiple of {KV_BLOCK}; leave --kv-cache-type out")
    if model.architecture == "grok":
        raise UsageError("a quantised KV cache needs flash attention, which grok cannot use; leave --kv-cache-type out")
