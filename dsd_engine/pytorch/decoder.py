"""Load a range of a model's layers with transformers' own class and `from_pretrained`.

The config stays whole, so every layer keeps its index, its type and its window. The modules of other spans are replaced while
the model is still on PyTorch's meta device, so that their weights are neither allocated nor read.
"""

import os
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from functools import cache
from inspect import signature
from typing import Any

import torch
from torch import nn

from dsd_core.errors import InvalidWeights, OutOfCapacity, UnsupportedModel
from dsd_engine.model.host_memory import available_bytes, trim_heap
from dsd_engine.pytorch import experts, fast_paths
from dsd_engine.pytorch.batch import Attention, Batch, LatentBatch, SpanInput, asked_rows, register_attention
from dsd_engine.pytorch.checkpoint import Checkpoint, Progress, WeightReader
from dsd_engine.pytorch.families import family_of, kv_layer
from dsd_engine.pytorch.fast_paths import SelectedRowsMlp
from dsd_engine.pytorch.linear import PLAIN, Layouts, WeightLayout
from dsd_engine.pytorch.stored_model import StoredModel
from dsd_engine.weights.hub.repair import how_to_repair
from dsd_engine.weights.hub.repository import one_line
from dsd_engine.weights.hub.tensor_names import BASE

SERIAL_LOADING = "HF_DEACTIVATE_ASYNC_LOAD"
_loading = threading.Lock()
"""`from_pretrained` patches PyTorch and its own classes while it runs, so two calls must not overlap."""


@dataclass(frozen=True, slots=True)
class Decoder:
    base: Any
    """The transformers base model, with an `OtherLayer` for each layer outside the span."""
    forward: Callable[..., Any]
    """The base model's forward pass, from token ids or hidden states to hidden states."""
    cache_name: str | None
    """Name of the `forward` argument that takes the KV cache. Only layers with latent attention are given one."""
    head: WeightLayout | None
    """The LM head, which maps hidden states to logits; None except in the last span."""
    last_mlp: SelectedRowsMlp | None
    """The final layer's MLP, which can skip rows that need no logits; None except in the last span."""
    weight_bytes: int
    kv_layers: dict[int, int]
    """The place of each layer's keys and values in a session's KV cache."""
    dtype: torch.dtype
    device: torch.device

    @property
    def takes_tokens(self) -> bool:
        return 0 in self.kv_layers

    def batch(self, sessions: Sequence[SpanInput]) -> Batch:
        kind = Batch if self.cache_name is None else LatentBatch
        return kind(sessions, self.kv_layers, self.dtype, self.device)

    def eager(self, batch: Batch) -> torch.Tensor:
        """Return the hidden states [rows, hidden_size] of a batch, launching each operator from Python."""
        inputs, positions = batch.inputs()
        return self.run(inputs.to(self.device), positions.to(self.device), batch, asked_rows(batch.sessions))

    def run(
        self, inputs: torch.Tensor, positions: torch.Tensor, attention: Attention, asked: Sequence[int] | None = None
    ) -> torch.Tensor:
        """Return the hidden states [rows, hidden_size] for `Batch.inputs` on the device. The last span needs only `asked`."""
        if self.last_mlp is not None:
            self.last_mlp.ask(asked, of=positions.shape[1])
        arguments: dict[str, object] = {"input_ids" if self.takes_tokens else "inputs_embeds": inputs}
        if self.cache_name is not None:
            arguments[self.cache_name] = attention
        # Without `use_cache=False`, transformers would create a cache of its own.
        output = self.forward(**arguments, position_ids=positions, use_cache=False, span_input=inputs, attention=attention)
        hidden: torch.Tensor = output.last_hidden_state[0]
        return hidden


class OtherLayer(nn.Module):
    """A layer of another span. One before this span returns the span's input, which undoes any scaling of embeddings."""

    def __init__(self, *, is_before: bool) -> None:
        super().__init__()
        self._is_before = is_before

    def forward(self, hidden: torch.Tensor, *_: object, span_input: torch.Tensor, **__: object) -> torch.Tensor:
        return span_input if self._is_before else hidden


def load_decoder(
    source: StoredModel, layers: range, dtype: torch.dtype, device: torch.device, progress: Progress | None, blank: bool = False
) -> Decoder:
    """Build a decoder and load only the weights of `layers`. Raises InvalidWeights, or OutOfCapacity before reading any.

    With `blank`, nothing is read and all weights are zero.
    """
    checkpoint = Checkpoint(source)
    total, loaded = checkpoint.elements(checkpoint.of_span(layers)) * dtype.itemsize, 0

    def on_read(nbytes: int) -> None:
        nonlocal loaded
        loaded = min(total, loaded + nbytes)
        if progress is not None:
            progress(loaded, total)

    with WeightReader(source, device, lambda: checkpoint.download(layers, progress), on_read, blank=blank) as reader:
        has_head = layers.stop == source.num_layers
        is_tied = has_head and layers.start == 0 and checkpoint.head == checkpoint.embedding
        head_shape = source.vocab_size, source.hidden_size
        if has_head:
            _require_head(source, checkpoint, head_shape)
        head_bytes = head_shape[0] * head_shape[1] * dtype.itemsize * (has_head and not is_tied)
        base = _load_base(source, checkpoint, reader, layers, dtype, device, head_bytes)
        head = None
        if has_head:
            head = base.get_input_embeddings().weight if is_tied else reader.read([checkpoint.head], head_shape, dtype)
        reader.require_unchanged()
    on_read(total)  # A checkpoint may hold tensors that the model does not use.

    weight_bytes, layouts = _state_bytes(base) + head_bytes, Layouts()
    layouts.replace_in(base)
    laid_out = None if head is None else layouts.of(head, kinds=PLAIN if is_tied else None)
    if laid_out is not None and is_tied:  # Embedding lookup works in row-major or column-major order, but not when packed.
        base.get_input_embeddings().weight = nn.Parameter(laid_out.weight, requires_grad=False)
    last_mlp = _replace_last_mlp(base) if has_head and not family_of(source.config).mlp_returns_scores else None
    trim_heap()
    forward = fast_paths.apply_fast_paths(base, dtype, device)
    cache = cache_name(forward) if family_of(source.config).has_latent_attention else None
    kv_layers = {layer: kv_layer(source.config, layer) - layers.start for layer in layers}
    return Decoder(base, forward, cache, laid_out, last_mlp, weight_bytes, kv_layers, dtype, device)


def cache_name(forward: Callable[..., Any]) -> str:
    """Return the name of the argument through which `forward` takes its KV cache.

    transformers 5.24 renamed it. Unknown arguments are silently ignored, so the old name cannot serve as a fallback.
    """
    return "cache" if "cache" in signature(forward).parameters else "past_key_values"


def experts_implementation(device: torch.device) -> str | None:
    return None if device.type == "cpu" else experts.register()


def _load_base(
    source: StoredModel,
    checkpoint: Checkpoint,
    reader: WeightReader,
    layers: range,
    dtype: torch.dtype,
    device: torch.device,
    head_bytes: int,
) -> Any:
    """Load the span's part of the base model, if it fits on the device beside `head_bytes`."""
    from transformers import MODEL_MAPPING

    def prune(base: Any) -> None:
        family = family_of(source.config)
        for index in set(range(source.num_layers)).difference(layers):
            base.layers[index] = OtherLayer(is_before=index < layers.start)
        if layers.start > 0:
            setattr(base, family.embedding, nn.Identity())
        if layers.stop < source.num_layers:
            setattr(base, family.norm, nn.Identity())
        needed, available = _state_bytes(base) + head_bytes, available_bytes(device)
        if available is not None and needed > available:
            raise OutOfCapacity(
                f"the layers need {needed} bytes of memory and {available} are left", "choose fewer layers or a smaller dtype"
            )

    with _loading, _serial_and_silent():
        base, report = _prunable(MODEL_MAPPING[type(source.config)]).from_pretrained(
            None,
            prune,
            config=source.config,
            state_dict=checkpoint.state_dict(layers, reader),
            dtype=dtype,
            # Naming both overrides config.json, which could name a repository with kernels to download and run.
            attn_implementation=register_attention(),
            experts_implementation=experts_implementation(device),
            use_kernels=False,  # Newer releases would download kernels from the hub by default.
            ignore_mismatched_sizes=True,
            output_loading_info=True,
        )
    # transformers has filled these tensors with random values.
    if report["missing_keys"]:
        raise checkpoint.lacks(min(report["missing_keys"]))
    if report["unexpected_keys"]:
        raise checkpoint.unused(min(report["unexpected_keys"]))
    if report["mismatched_keys"]:
        name, stored, wanted = min(report["mismatched_keys"])
        raise _wrong_shape(source, BASE + name, stored, wanted)
    for module in base.modules():  # Buffers that follow from the config, such as RoPE frequencies, are made on the CPU.
        for name, buffer in module.named_buffers(recurse=False):
            setattr(module, name, buffer.to(device))
    return base.requires_grad_(False)


@cache
def _prunable(whole: Any) -> Any:
    """Return a subclass of a transformers model whose constructor ends by calling `prune` with the model."""

    def construct(base: Any, config: Any, prune: Callable[[Any], None]) -> None:
        try:
            whole.__init__(base, config)
        except (ValueError, TypeError, KeyError, RuntimeError, ArithmeticError) as error:
            cause = f"transformers cannot build this {config.model_type} model ({one_line(error)})"
            raise UnsupportedModel(cause, "check its config.json") from error
        prune(base)

    # transformers looks up conversions and capabilities by a class's name and module.
    return type(whole.__name__, (whole,), {"__init__": construct, "__module__": whole.__module__})


@contextmanager
def _serial_and_silent() -> Iterator[None]:
    """Make transformers read weights in the calling thread, which a progress callback can then stop, and print nothing."""
    from transformers.utils import logging

    with ExitStack() as restore:
        if (before := os.environ.get(SERIAL_LOADING)) is None:
            restore.callback(os.environ.pop, SERIAL_LOADING)
        else:
            restore.callback(os.environ.update, {SERIAL_LOADING: before})
        os.environ[SERIAL_LOADING] = "1"
        restore.callback(logging.set_verbosity, logging.get_verbosity())
        logging.set_verbosity(logging.ERROR)
        # Even a disabled bar takes tqdm's global lock, which stays held after Ctrl-C in a bar of a notebook's own.
        hook = logging.set_tqdm_hook(lambda _, arguments, options: logging.EmptyTqdm(*arguments, **options))
        restore.callback(logging.set_tqdm_hook, hook)
        yield


def _require_head(source: StoredModel, checkpoint: Checkpoint, shape: tuple[int, int]) -> None:
    if (stored := source.tensors[checkpoint.head].shape) != shape:
        raise _wrong_shape(source, checkpoint.head, stored, shape)


def _wrong_shape(source: StoredModel, name: str, stored: tuple[int, ...], wanted: tuple[int, ...]) -> InvalidWeights:
    cause = f"the tensor {name} of {source.repository} has the shape {list(stored)}, but its config asks for {list(wanted)}"
    return InvalidWeights(cause, how_to_repair(source.repository))


def _state_bytes(base: Any) -> int:
    return sum(tensor.nbytes for tensor in base.state_dict().values())


def _replace_last_mlp(base: Any) -> SelectedRowsMlp:
    base.layers[-1].mlp = SelectedRowsMlp(base.layers[-1].mlp)
    return base.layers[-1].mlp  # type: ignore[no-any-return]
