"""Tree attention: each tree token attends to itself and its ancestors, within the layer's sliding window.

transformers accepts attention functions registered by name, and builds no mask for a name that it does not know. All masks
therefore come from this module, whatever the model family: a layer passes its `sliding_window` and gets the matching mask.
"""

from typing import TYPE_CHECKING, Any

import numpy as np
import torch
from numpy.typing import NDArray

if TYPE_CHECKING:
    from torch import nn

NAME = "dsd_tree"

MAX_FOLDED_ROWS = 512
"""Maximum rows (tokens times heads per KV head) for folding a GQA group into one query matrix. Up to this size, repeating the
mask for each head costs less than reading the keys once per head.
"""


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
    **_: Any,
) -> tuple[torch.Tensor, None]:
    """Attend from queries [1, heads, rows, dim] to keys and values [1, KV heads, used slots, dim].

    The output is [1, rows, heads, dim]. Unlike in transformers, grouped-query attention never copies the shared KV heads.
    """
    heads, rows = query.shape[1:3]
    key_heads = key.shape[1]
    group = heads // key_heads
    if group * rows <= MAX_FOLDED_ROWS:
        mask = tree_mask.within(sliding_window, group)
        query = query.reshape(1, key_heads, group * rows, -1)
    else:
        mask = tree_mask.within(sliding_window)
        query = query.reshape(key_heads, group, rows, -1)
        key, value = (shared[0].unsqueeze(1).expand(-1, group, -1, -1) for shared in (key, value))
    output = torch.nn.functional.scaled_dot_product_attention(query, key, value, attn_mask=mask, scale=scaling)
    return output.reshape(1, heads, rows, -1).transpose(1, 2), None


def register() -> None:
    """Register `tree_attention` as an attention implementation of transformers. Idempotent."""
    from transformers import AttentionInterface

    AttentionInterface.register(NAME, tree_attention)
