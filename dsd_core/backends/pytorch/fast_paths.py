"""Fast paths that cut Python overhead in transformers, which is half of a small model's time for one token.

They are independent of the model family. A module is replaced only if the replacement gives the same results.
"""

import math
from collections.abc import Callable, Sequence
from functools import cache
from types import MethodType
from typing import Any

import torch
from torch import nn

from dsd_core.backends.pytorch.families import fixed_positions

WRAPPERS = {
    "merge_with_config_defaults.<locals>.wrapper",
    "capture_outputs.<locals>.wrapped_fn.<locals>.wrapper",
    "GradientCheckpointingLayer.__init_subclass__.<locals>.forward_with_checkpointing",
    "deprecate_kwarg.<locals>.wrapper.<locals>.wrapped_func",
}
"""Decorators that transformers puts on `forward` for config defaults, output capture, gradient checkpointing and deprecated
arguments. A span needs none of them.
"""


def apply_fast_paths(base: Any) -> Callable[..., Any]:
    """Apply the fast paths to a loaded base model in place, and return its unwrapped forward function."""
    if isinstance(getattr(base, "layers", None), nn.ModuleList):
        base.layers = WholeLayers(base.layers)
    for module in list(base.modules()):
        for name, part in list(module.named_children()):
            setattr(module, name, _replaced(part))
    for module in base.modules():
        if module is not base:
            module.__class__ = _called_directly(type(module))  # type: ignore[arg-type]  # classes are hashable
        # Bypass `nn.Module.__getattr__`, which finds submodules only after normal lookup has failed.
        vars(module).update(module.named_children())
    _look_up_plainly(getattr(base, "config", None))
    return MethodType(_unwrapped(type(base).forward), base)


def _replaced(module: nn.Module) -> nn.Module:
    kind = type(module).__name__
    if kind.endswith("RMSNorm"):
        return fast_norm(module)
    return RotaryTable(module) if kind.endswith("RotaryEmbedding") and RotaryTable.suits(module) else module


@cache
def _called_directly(kind: type[nn.Module]) -> type[nn.Module]:
    """Return a subclass of a module class whose `__call__` runs `forward` directly, skipping the unused hooks."""
    return type(kind.__name__, (kind,), {"__call__": _unwrapped(kind.forward), "__module__": kind.__module__})


def _unwrapped(forward: Any) -> Any:
    while getattr(forward, "__wrapped__", None) and forward.__code__.co_qualname in WRAPPERS:
        forward = forward.__wrapped__
    return forward


def _look_up_plainly(config: Any) -> None:
    """Skip a config's search for aliases and per-layer settings on each attribute access, if it has neither."""
    if config is not None and not config.attribute_map and not config.is_heterogeneous:
        config.__class__ = _plain(type(config))  # type: ignore[arg-type]


@cache
def _plain(kind: type[Any]) -> type[Any]:
    return type(kind.__name__, (kind,), {"__getattribute__": object.__getattribute__, "__module__": kind.__module__})


class WholeLayers(nn.ModuleList):
    """A `ModuleList` that returns itself for a full slice, which transformers takes in every forward pass."""

    def __getitem__(self, index: Any) -> Any:
        if isinstance(index, slice) and index.indices(len(self)) == (0, len(self), 1):
            return self
        return super().__getitem__(index)


NORM_TOLERANCE = 2e-6
"""Maximum relative difference allowed between the fast RMSNorm and the original."""


class FastNorm(nn.Module):
    """RMSNorm in four operations instead of eight, using this identity:

        x / sqrt(mean(x^2) + eps) * w  =  x / hypot(|x|, sqrt(n eps)) * (sqrt(n) w)

    It is used only for float32, where the original has no intermediate cast to reproduce.
    """

    def __init__(self, norm: Any, epsilon: float) -> None:
        super().__init__()
        count = norm.weight.numel()
        self.weight = norm.weight
        self._scaled: torch.Tensor = norm.weight.detach() * math.sqrt(count)
        self._floor = torch.tensor(math.sqrt(count * epsilon), device=norm.weight.device)

    def forward(self, rows: torch.Tensor) -> torch.Tensor:
        lengths = torch.linalg.vector_norm(rows, dim=-1, keepdim=True)
        return rows / torch.hypot(lengths, self._floor) * self._scaled


def fast_norm(norm: nn.Module) -> nn.Module:
    """Return a `FastNorm` if it matches `norm` on large, small and zero test rows, otherwise `norm` itself."""
    weight, epsilon = getattr(norm, "weight", None), _epsilon(norm)
    if not isinstance(weight, torch.Tensor) or weight.dtype != torch.float32 or epsilon is None:
        return norm
    rows, fast = _trial_rows(weight), FastNorm(norm, epsilon)
    with torch.no_grad():
        return fast if torch.allclose(fast(rows), norm(rows), rtol=NORM_TOLERANCE, atol=0.0) else norm


def _trial_rows(weight: torch.Tensor) -> torch.Tensor:
    rows = torch.linspace(-4, 4, 7 * weight.numel(), device=weight.device).view(7, -1).sin()
    return rows * torch.tensor([1.0, 1e-4, 1e4, 0.0, 3.0, 1e-2, 30.0], device=weight.device)[:, None]


def _epsilon(norm: nn.Module) -> float | None:
    epsilon = getattr(norm, "variance_epsilon", getattr(norm, "eps", None))
    return epsilon if isinstance(epsilon, float) else None


ROPE_TABLE_STEP = 1024
"""The RoPE table grows in multiples of this many positions, to cover the highest position requested."""

Table = tuple[torch.Tensor, torch.Tensor]
"""RoPE cosines and sines, each of shape [positions, dim]."""


class RotaryTable(nn.Module):
    """A replacement for a rotary embedding module that caches the module's outputs in a table.

    Angles depend on the position alone, so they are looked up instead of computed.
    """

    def __init__(self, rotary: nn.Module) -> None:
        super().__init__()
        self.original = rotary
        self._tables: dict[tuple[Any, ...], Table] = {}

    @staticmethod
    def suits(rotary: nn.Module) -> bool:
        """Return whether a table can replace `rotary`.

        It cannot if angles depend on the sequence length, or on a GPU, where reading the highest position forces a sync.
        """
        config = getattr(rotary, "config", None)
        on_cpu = all(buffer.device.type == "cpu" for buffer in rotary.buffers())
        return config is not None and on_cpu and fixed_positions(config) is None

    def forward(self, rows: torch.Tensor, position_ids: torch.Tensor, *kind: Any) -> Table:
        """Return cosines and sines [1, rows, dim] for `position_ids` [1, rows]. Some families pass a layer type as `kind`."""
        table = self._tables.get(kind)
        max_position = int(position_ids.max())
        if table is None or max_position >= len(table[0]):
            table = self._tables[kind] = self._filled(rows, (max_position // ROPE_TABLE_STEP + 1) * ROPE_TABLE_STEP, kind)
        cosines, sines = table
        return nn.functional.embedding(position_ids, cosines), nn.functional.embedding(position_ids, sines)

    def _filled(self, rows: torch.Tensor, positions: int, kind: tuple[Any, ...]) -> Table:
        cosines, sines = self.original(rows, torch.arange(positions, device=rows.device)[None], *kind)
        return cosines[0], sines[0]


MAX_SELECTED_FRACTION = 0.5
"""Maximum fraction of a frame's rows for which gathering and scattering them beats computing all rows."""


class SelectedRowsMlp(nn.Module):
    """A wrapper that runs the final layer's MLP only on the rows that need logits.

    During prefill, most rows only fill the KV cache, and their final MLP output is never used. The MLP accounts for three
    quarters of the layer's multiplications in the embedded target, and about as much in other models.
    """

    def __init__(self, mlp: nn.Module) -> None:
        super().__init__()
        self.mlp: Any = mlp
        self._rows: list[int] | None = None

    def ask(self, rows: Sequence[int] | None, *, of: int) -> None:
        """Select the rows to compute in the next forward pass, which has `of` rows in total. None selects all."""
        self._rows = list(rows) if rows is not None and len(rows) <= of * MAX_SELECTED_FRACTION else None

    def forward(self, hidden: torch.Tensor) -> torch.Tensor:
        """Apply the MLP to `hidden` [1, rows, hidden_size]. Unselected rows come out as zeros or as their true values."""
        if self._rows is None:
            return self.mlp(hidden)  # type: ignore[no-any-return]
        output = torch.zeros_like(hidden)
        if self._rows:
            output[:, self._rows] = self.mlp(hidden[:, self._rows])
        return output
