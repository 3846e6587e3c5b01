"""Autotune the weight layout of linear layers on the CPU, for frames of one or a few tokens.

The fastest library and memory order depend strongly on processor and shape: on one processor, the wrong choice was 3.3 times
slower for four tokens in large matrices, and 4 times slower for one token in small ones. Each shape is therefore timed once at
load time. Results differ in the last bits between layouts, as they do between processors.
"""

import math
import time
from typing import Any

import torch
from torch import nn

from dsd_engine.model.host_memory import trim_heap

Rows = torch.Tensor
"""The input of a linear layer, shape [..., inputs], in the dtype of its weight."""
MIN_TUNED_ELEMENTS = 100_000
"""Minimum number of elements for a matrix to be autotuned. Smaller ones take negligible time."""
TIMED_FRAME_ROWS = (1, 1, 4)
"""Token counts of the frames that are timed. Single-token decoding counts twice, since it is the baseline. Using oneDNN for all
weights would make prefill 3 to 5 % faster, but decoding 20 % slower.
"""
REPEATS = 5
"""Timing runs for each layout and frame size. The fastest run counts."""
CACHE_BYTES = 4 << 20
"""Bytes touched between timing runs to displace the CPU caches, as other weights do during inference."""


class WeightLayout(nn.Module):
    """A replacement for `nn.Linear` with a row-major weight [outputs, inputs]. Subclasses store the weight differently."""

    def __init__(self, weight: torch.Tensor, bias: torch.Tensor | None) -> None:
        super().__init__()
        self.weight = weight.detach()
        self.bias = None if bias is None else bias.detach()

    def forward(self, rows: Rows) -> torch.Tensor:
        return nn.functional.linear(rows, self.weight, self.bias)


class ColumnMajor(WeightLayout):
    """A linear layer whose weight is stored in column-major order."""

    def __init__(self, weight: torch.Tensor, bias: torch.Tensor | None) -> None:
        super().__init__(weight.t().contiguous().t(), bias)


class Packed(WeightLayout):
    """A linear layer that uses oneDNN instead of PyTorch's BLAS, with its weight prepacked in blocks for small batches."""

    def __init__(self, weight: torch.Tensor, bias: torch.Tensor | None) -> None:
        super().__init__(torch.ops.mkldnn._reorder_linear_weight(weight, max(TIMED_FRAME_ROWS)), bias)
        self._multiply = torch.ops.mkldnn._linear_pointwise.default  # the lookup costs as much as a small matmul

    def forward(self, rows: Rows) -> torch.Tensor:
        product: torch.Tensor = self._multiply(rows, self.weight, self.bias, "none", [], "")
        return product


Kinds = tuple[type[WeightLayout], ...]
PLAIN: Kinds = (WeightLayout, ColumnMajor)
"""Layouts that hold a weight as an ordinary tensor."""


class Layouts:
    """Selects the fastest layout once per weight shape. GPU weights and small matrices keep their layout."""

    def __init__(self) -> None:
        self._kinds = (*PLAIN, Packed) if _has_one_dnn() else PLAIN
        self._chosen: dict[tuple[object, ...], type[WeightLayout]] = {}

    def replace_in(self, base: nn.Module) -> None:
        """Convert a model's linear layers to their fastest layouts, freeing each old weight before the next is copied."""
        for name in [name for name, module in base.named_modules() if type(module) is nn.Linear and _is_tuned(module.weight)]:
            linear: Any = base.get_submodule(name)
            owner, _, attribute = name.rpartition(".")
            setattr(base.get_submodule(owner), attribute, self.of(linear.weight, linear.bias))
            del linear
            trim_heap()  # Otherwise the old weights would add to the peak of the load.

    def of(self, weight: torch.Tensor, bias: torch.Tensor | None = None, kinds: Kinds | None = None) -> WeightLayout:
        """Return a linear layer with `weight` in the fastest layout for its shape, chosen from `kinds` if given."""
        if not _is_tuned(weight):
            return WeightLayout(weight, bias)
        kinds = kinds or self._kinds
        shape = (weight.shape, weight.dtype, bias is not None, kinds)
        if shape not in self._chosen:
            self._chosen[shape] = min(kinds, key=lambda kind: _seconds(kind, weight, bias))
        return self._chosen[shape](weight, bias)


def _is_tuned(weight: torch.Tensor) -> bool:
    return weight.device.type == "cpu" and weight.numel() >= MIN_TUNED_ELEMENTS


@torch.inference_mode()
def _seconds(kind: type[WeightLayout], weight: torch.Tensor, bias: torch.Tensor | None) -> float:
    try:
        layout = kind(weight, bias)
        return sum(_seconds_for(layout, torch.ones(tokens, weight.shape[1], dtype=weight.dtype)) for tokens in TIMED_FRAME_ROWS)
    except RuntimeError:  # oneDNN needs 16-bit float instructions that some CPUs lack
        if kind is WeightLayout:
            raise
        return math.inf


def _seconds_for(layout: WeightLayout, rows: Rows) -> float:
    """Return the fastest of several timings of one multiplication, in seconds. Background load only adds time."""
    layout(rows)
    others = torch.empty(CACHE_BYTES, dtype=torch.uint8)
    timings = []
    for _ in range(REPEATS):
        others.add_(1)
        started = time.perf_counter()
        layout(rows)
        timings.append(time.perf_counter() - started)
    return min(timings)


def _has_one_dnn() -> bool:
    """Return whether PyTorch's private oneDNN operators exist. They serve its compiler, and a build may lack them."""
    return torch.backends.mkldnn.is_available() and hasattr(  # type: ignore[no-untyped-call]
        torch.ops.mkldnn, "_linear_pointwise"
    )
