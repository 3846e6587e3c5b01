"""Load a Hugging Face decoder with only a range of its layers.

The model is built on PyTorch's meta device and stripped of the modules that the span does not need. Each remaining parameter is
then allocated and loaded once.
"""

import re
from collections.abc import Callable
from dataclasses import dataclass
from inspect import signature
from typing import Any

import torch
from torch import nn

from dsd_core.backends.pytorch import attention, fast_paths
from dsd_core.backends.pytorch.checkpoint import Checkpoint, Piece, Progress
from dsd_core.backends.pytorch.families import Family, family_of, span_config
from dsd_core.backends.pytorch.fast_paths import SelectedRowsMlp
from dsd_core.backends.pytorch.linear import PLAIN, Layouts, WeightLayout
from dsd_core.backends.pytorch.stored_model import StoredModel
from dsd_core.errors import InvalidWeights, OutOfCapacity, UnsupportedModel
from dsd_core.hub.repository import one_line
from dsd_core.model.host_memory import available_bytes, trim_heap


@dataclass(frozen=True, slots=True)
class Decoder:
    base: Any
    """The transformers base model, reduced to the span's layers."""
    forward: Callable[..., Any]
    """The base model's forward pass, from token ids or hidden states to hidden states."""
    cache_name: str
    """Name of the `forward` argument that takes the KV cache."""
    head: WeightLayout | None
    """The LM head, which maps hidden states to logits; None except in the last span."""
    last_mlp: SelectedRowsMlp | None
    """The final layer's MLP, which can skip rows that need no logits; None except in the last span."""
    weight_bytes: int


def load_decoder(
    source: StoredModel, layers: range, dtype: torch.dtype, device: torch.device, progress: Progress | None, blank: bool = False
) -> Decoder:
    """Build a decoder and load only the weights of `layers`. Raises InvalidWeights, or OutOfCapacity before reading any.

    With `blank`, nothing is read and all weights are zero.
    """
    family = family_of(source.config)
    base = _build(source.config, family, layers, dtype)
    _materialize_buffers(base, device)
    checkpoint = Checkpoint(source, family.embedding)
    head_name = _head_name(source, family, checkpoint) if layers.stop == source.num_layers else None
    is_embedding = layers.start == 0 and head_name == checkpoint.base_name(f"{family.embedding}.weight")
    head_elements = 0 if head_name is None or is_embedding else source.vocab_size * source.hidden_size
    _require_memory(base, head_elements, dtype, device)
    pieces = _materialize_parameters(base, checkpoint, layers, dtype, device)
    head = None if head_name is None else _materialize_head(source, pieces, head_name, dtype, device)
    if blank:
        for piece in pieces:
            piece.into.zero_()
    else:
        checkpoint.read(pieces, progress)
    pieces.clear()  # drop the references, so that a weight is freed when its layout changes
    weight_bytes = _weight_bytes(base, head)
    layouts = Layouts()
    layouts.replace_in(base)
    laid_out_head = None if head is None else _lay_out_head(base, head, layouts)
    last_mlp = None if head is None else _replace_last_mlp(base)
    trim_heap()
    forward = fast_paths.apply_fast_paths(base)
    return Decoder(base, forward, cache_name(forward), laid_out_head, last_mlp, weight_bytes)


def cache_name(forward: Callable[..., Any]) -> str:
    """Return the name of the argument through which `forward` takes its KV cache.

    transformers 5.24 renamed it. Unknown arguments are silently ignored, so the old name cannot serve as a fallback.
    """
    return "cache" if "cache" in signature(forward).parameters else "past_key_values"


def _weight_bytes(base: Any, head: torch.Tensor | None) -> int:
    weights = [*base.parameters()] + ([] if head is None else [head])
    return sum({weight.data_ptr(): weight.nbytes for weight in weights}.values())


def _lay_out_head(base: Any, head: torch.Tensor, layouts: Layouts) -> WeightLayout:
    embedding = base.get_input_embeddings()
    if isinstance(embedding, nn.Identity) or embedding.weight.data_ptr() != head.data_ptr():
        return layouts.of(head)
    # Keep tied weights in one tensor. Embedding lookup works in row-major or column-major order, but not when packed.
    laid_out = layouts.of(head, kinds=PLAIN)
    embedding.weight = nn.Parameter(laid_out.weight, requires_grad=False)
    return laid_out


def _replace_last_mlp(base: Any) -> SelectedRowsMlp:
    base.layers[-1].mlp = SelectedRowsMlp(base.layers[-1].mlp)
    return base.layers[-1].mlp  # type: ignore[no-any-return]


def _build(config: Any, family: Family, layers: range, dtype: torch.dtype) -> Any:
    """Build the base model on the meta device, replacing the modules that belong to other spans with the identity."""
    from transformers import AutoModel

    attention.register()
    try:
        with torch.device("meta"):
            base: Any = AutoModel.from_config(span_config(config, layers), dtype=dtype, attn_implementation=attention.NAME)
    except (ValueError, TypeError, KeyError, RuntimeError, ArithmeticError) as error:
        raise UnsupportedModel(
            f"transformers cannot build this {config.model_type} model ({one_line(error)})", "check its config.json"
        ) from error
    if layers.start > 0:
        setattr(base, family.embedding, nn.Identity())
    if layers.stop < config.num_hidden_layers:
        setattr(base, family.norm, nn.Identity())
    return base.eval().requires_grad_(False)


def _materialize_buffers(base: Any, device: torch.device) -> None:
    """Compute the buffers that derive from the config and are not in checkpoints, such as RoPE frequencies.

    transformers does the same after loading: a module's own initialisation fills its buffers. The parameters are still
    on the meta device here, where initialising them costs nothing.
    """
    for module in base.modules():
        buffers = dict(module.named_buffers(recurse=False))
        for name, buffer in buffers.items():
            module.register_buffer(name, torch.full_like(buffer, torch.nan, device="cpu"), persistent=False)
        if buffers:
            base._init_weights(module)
            _require_filled(module)
            module._apply(lambda tensor: tensor if tensor.is_meta else tensor.to(device), recurse=False)


def _require_filled(module: nn.Module) -> None:
    """Reject uninitialised buffers. A transformers version that fills them elsewhere would otherwise give wrong output."""
    for name, buffer in module.named_buffers(recurse=False):
        if buffer.isnan().any():
            raise UnsupportedModel(
                f"transformers left {type(module).__name__}.{name} empty", "install the version in constraints.txt"
            )


def _require_memory(base: Any, head_elements: int, dtype: torch.dtype, device: torch.device) -> None:
    elements = sum(parameter.numel() for parameter in base.parameters()) + head_elements
    needed, available = elements * dtype.itemsize, available_bytes(device)
    if available is not None and needed > available:
        raise OutOfCapacity(
            f"the layers need {needed} bytes of memory and {available} are left", "choose fewer layers or a smaller dtype"
        )


def _materialize_parameters(
    base: Any, checkpoint: Checkpoint, layers: range, dtype: torch.dtype, device: torch.device
) -> list[Piece]:
    """Allocate every parameter, and return the checkpoint tensors to load into them."""
    pieces: list[Piece] = []
    for name, parameter in list(base.named_parameters()):
        weight = torch.empty(parameter.shape, dtype=dtype, device=device)
        owner, _, attribute = name.rpartition(".")
        setattr(base.get_submodule(owner), attribute, nn.Parameter(weight, requires_grad=False))
        pieces += checkpoint.pieces(_name_in_model(name, layers.start), weight)
    return pieces


def _name_in_model(name: str, first_layer: int) -> str:
    """Translate the layer index in a parameter name from the span's numbering to the full model's."""
    return re.sub(r"^layers\.(\d+)\.", lambda match: f"layers.{int(match[1]) + first_layer}.", name)


def _head_name(source: StoredModel, family: Family, checkpoint: Checkpoint) -> str:
    """Return the name of the tensor to use as the LM head. A stored head wins even if the config says tied: it may differ."""
    own = checkpoint.head_name(family.head)
    if own is None and not source.config.tie_word_embeddings:
        raise InvalidWeights(f"{source.repository} lacks the tensor {family.head[0]}", "download it again")
    return own or checkpoint.base_name(f"{family.embedding}.weight")


def _materialize_head(
    source: StoredModel, pieces: list[Piece], name: str, dtype: torch.dtype, device: torch.device
) -> torch.Tensor:
    """Return the LM head's weight: the span's embedding if tied, otherwise a new tensor that is appended to `pieces`."""
    for piece in pieces:
        if piece.name == name:
            return piece.into
    head = torch.empty(source.vocab_size, source.hidden_size, dtype=dtype, device=device)
    pieces.append(Piece(name, head))
    return head
