"""Tree attention: each tree token attends to itself and its ancestors, within the layer's sliding window.

transformers accepts attention functions registered by name, and builds no mask for a name that it does not know. All masks
therefore come from this module, whatever the model family: a layer passes its `sliding_window` and gets the matching mask.
"""

from typing import TYPE_CHECKING, Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch.nn.functional import pad, scaled_dot_product_attention

if TYPE_CHECKING:
    from torch import nn

NAME = "dsd_tree"

MAX_FOLDED_ROWS = 512
"""Maximum rows (tokens times heads per KV head) for folding a GQA group into one query matrix. Up to this size, repeating the
mask for each head costs less than reading the keys once per head.
"""
SINK_DIMS = 8
"""The dimensions that a sink adds to each head. It needs one, but a GPU's fused kernels take only multiples of eight."""


class TreeMask:
    """The additive attention masks of one forward pass, built lazily for each sliding-window size."""

    def __init__(
        self,
        visible: NDArray[np.bool_],  # [rows, used]
        positions: NDArray[np.int64],  # [rows]
        slot_positions: NDArray[np.int64],  # [used]
        dtype: torch.dtype,
        device: torch.device,
    ) -> None:
        self._visible = visible
        self._positions = positions
        self._slot_positions = slot_positions
        self._dtype = dtype
        self._device = device
        self._max_position = int(positions.max())
        self._masks: dict[tuple[int | None, int], torch.Tensor | None] = {}

    def within(self, window: int | None, repeats: int = 1) -> torch.Tensor | None:
        """Return the additive mask [repeats * rows, used slots] for a window of `window` tokens, or None if nothing is masked.
        """
        if window is not None and self._max_position < window:
            window = None
        if (window, repeats) not in self._masks:
            self._masks[window, repeats] = self._additive(self._allowed(window), repeats)
        return self._masks[window, repeats]

    def _allowed(self, window: int | None) -> NDArray[np.bool_]:
        if window is None:
            return self._visible
        distances = self._positions[:, None] - self._slot_positions
        return self._visible & (distances < window)

    def _additive(self, allowed: NDArray[np.bool_], repeats: int) -> torch.Tensor | None:
        if allowed.all():
            return None
        mask = torch.zeros(allowed.shape, dtype=self._dtype).masked_fill_(torch.from_numpy(~allowed), -torch.inf)
        return mask.repeat(repeats, 1).to(self._device)


def tree_attention(
    module: "nn.Module",
    query: torch.Tensor,
    key: torch.Tensor,
    value: torch.Tensor,
    attention_mask: torch.Tensor | None,
    *,
    tree_mask: TreeMask,
    scaling: float | None = None,
    sliding_window: int | None = None,
    s_aux: torch.Tensor | None = None,
    **_: Any,
) -> tuple[torch.Tensor, None]:
    """Attend from queries [1, heads, rows, dim] to keys and values [1, KV heads, used slots, dim].

    The output is [1, rows, heads, dim]. `s_aux` [heads] holds the logits of attention sinks. Unlike in transformers,
    grouped-query attention never repeats the shared KV heads.
    """
    heads, rows = query.shape[1:3]
    key_heads, value_dim = key.shape[1], value.shape[3]
    group = heads // key_heads
    is_folded = group * rows <= MAX_FOLDED_ROWS
    mask = tree_mask.within(sliding_window, group if is_folded else 1)
    if s_aux is not None:
        scaling = scaling or query.shape[3] ** -0.5
        query, key, value = _with_sinks(query, key, value, s_aux / scaling)
        mask = None if mask is None else pad(mask, (0, 1))
    if is_folded:
        query = query.reshape(1, key_heads, group * rows, -1)
    else:
        query = query.reshape(key_heads, group, rows, -1)
        key, value = (shared[0].unsqueeze(1).expand(-1, group, -1, -1) for shared in (key, value))
    output = scaled_dot_product_attention(query, key, value, attn_mask=mask, scale=scaling)
    if s_aux is not None:
        output = output[..., :value_dim]
    return output.reshape(1, heads, rows, -1).transpose(1, 2), None


def _with_sinks(query: torch.Tensor, key: torch.Tensor, value: torch.Tensor, sinks: torch.Tensor) -> tuple[torch.Tensor, ...]:
    """Add a slot whose value is zero, and whose product with a query is that head's entry of `sinks`.

    Fused kernels know no sinks, and unfused attention would hold the scores of all heads, rows and slots.
    """
    query = pad(query, (0, SINK_DIMS))
    key, value = (pad(each, (0, SINK_DIMS, 0, 1)) for each in (key, value))
    query[..., -1].copy_(sinks[:, None])
    key[:, :, -1, -1].fill_(1)
    return query, key, value


def register() -> str:
    """Register `tree_attention` as an attention implementation of transformers, and return its name. Idempotent."""
    from transformers import AttentionInterface

    AttentionInterface.register(NAME, tree_attention)
    return NAME
