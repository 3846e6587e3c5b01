"""Fast paths that cut Python overhead in transformers.

They are independent of the model family. A module is replaced only if the replacement gives the same results.

A token of the toy model takes 21 % more CPU time without the fused norm, 11 % more with module hooks, and 6 % more without the
weight layouts of `linear.py`. On SmolLM2-135M these gains are within the noise. Each was timed by switching it off.
"""

import math
from collections.abc import Callable, Sequence
from functools import cache
from types import MethodType
from typing import Any

import torch
from torch import nn


def apply_fast_paths(base: Any, dtype: torch.dtype, device: torch.device) -> Callable[..., Any]:
    """Apply the fast paths to a loaded base model in place, and return its forward function."""
    for module in list(base.modules()):
        for name, part in list(module.named_children()):
            if type(part).__name__.endswith("RMSNorm"):
                setattr(module, name, _faster_norm(part, dtype, device))
    for module in base.modules():
        if module is not base:
            module.__class__ = _called_directly(type(module))  # type: ignore[arg-type]  # classes are hashable
        # Bypass `nn.Module.__getattr__`, which finds submodules only after normal lookup has failed.
        vars(module).update(module.named_children())
    return MethodType(type(base).forward, base)


@cache
def _called_directly(kind: type[nn.Module]) -> type[nn.Module]:
    """Return a subclass of a module class whose `__call__` runs `forward` directly, skipping the unused hooks."""
    return type(kind.__name__, (kind,), {"__call__": kind.forward, "__module__": kind.__module__})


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


FUSED_NORM_ROUNDINGS = 2
"""The units in the last place by which a fused norm may differ. It rounds once, where most originals round twice."""


class FusedNorm(nn.Module):
    """RMSNorm as one operator instead of eight, which computes in float32 whatever the dtype."""

    def __init__(self, norm: Any, epsilon: float) -> None:
        super().__init__()
        # A large constant row normalises to ones, which leaves the true factors. Gemma 3's are its weights plus one.
        self.weight: torch.Tensor = norm(torch.full_like(norm.weight, 1024.0)).detach()
        self._epsilon = epsilon

    def forward(self, rows: torch.Tensor) -> torch.Tensor:
        return torch.rms_norm(rows, self.weight.shape, self.weight, self._epsilon)


def has_fused_norm(device: torch.device) -> bool:
    """Return whether `rms_norm` is one kernel there. Elsewhere it runs the same operators as the original."""
    return device.type == "cuda" and torch.__version__ >= "2.9"


def _faster_norm(norm: nn.Module, dtype: torch.dtype, device: torch.device) -> nn.Module:
    """Return the device's faster norm if it matches `norm` on large, small and zero test rows, otherwise `norm` itself."""
    weight, epsilon = getattr(norm, "weight", None), _epsilon(norm)
    if not isinstance(weight, torch.Tensor) or weight.dtype != dtype or epsilon is None:  # A 16-bit model may have fp32 norms.
        return norm
    if not has_fused_norm(device) and dtype != torch.float32:
        return norm
    faster = FusedNorm(norm, epsilon) if has_fused_norm(device) else FastNorm(norm, epsilon)
    rows, limits = _trial_rows(weight).to(dtype), torch.finfo(dtype)
    tolerance = max(NORM_TOLERANCE, FUSED_NORM_ROUNDINGS * limits.eps)
    with torch.no_grad():
        return faster if torch.allclose(faster(rows), norm(rows), rtol=tolerance, atol=limits.tiny) else norm


def _trial_rows(weight: torch.Tensor) -> torch.Tensor:
    rows = torch.linspace(-4, 4, 7 * weight.numel(), device=weight.device).view(7, -1).sin()
    return rows * torch.tensor([1.0, 1e-4, 1e4, 0.0, 3.0, 1e-2, 30.0], device=weight.device)[:, None]


def _epsilon(norm: nn.Module) -> float | None:
    epsilon = getattr(norm, "variance_epsilon", getattr(norm, "eps", None))
    return epsilon if isinstance(epsilon, float) else None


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
