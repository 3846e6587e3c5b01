"""Tree attention of one session: each tree token attends to itself and its ancestors, within the layer's sliding window.

Queries are folded: the heads that share a KV head lie in consecutive rows, as [1, KV heads, rows * group, dim]. So
grouped-query attention never repeats a KV head, and each session of a batch is a view of its rows.
"""

from functools import cache

import numpy as np
import torch
from numpy.typing import NDArray
from torch.nn.functional import pad, scaled_dot_product_attention

from dsd_engine.pytorch.device_errors import is_out_of_memory

MAX_FOLDED_ROWS = 512
"""Maximum rows (tokens times heads per KV head) for attending with one query matrix per KV head. Up to this size, repeating the
mask for each head costs less than reading the keys once per head.
"""
SINK_DIMS = 8
"""The dimensions that a sink adds to each head. It needs one, but a GPU's fused kernels take only multiples of eight."""
CUDA_ALIGNMENT = 8
"""CUDA's memory-efficient kernel takes heads, and rows of a mask, in multiples of this. Others are padded in every layer."""

MIN_SPLIT_SLOTS = 2048
"""The KV slots from which attention on CUDA is split into chunks. Below that, merging them costs more than it saves."""
MIN_CHUNK_SLOTS = 256
MAX_CHUNKS = 32
"""With eight KV heads, so many chunks give two thread blocks to each multiprocessor of the largest cards."""
HIDDEN_SCORE = -30_000.0
"""The mask's value for a hidden slot of a chunk. A chunk that is all -inf would have no log-sum-exp. This fits float16."""
MAX_SPLIT_ERROR = 0.02
"""The largest relative difference from plain attention that counts as rounding. A wrong merge gives about 1."""


class TreeMask:
    """The additive attention masks of one session's rows in a forward pass, built lazily for each sliding-window size."""

    def __init__(
        self,
        visible: NDArray[np.bool_],  # [rows, used]
        positions: NDArray[np.int64],  # [rows]
        slot_positions: NDArray[np.int64],  # [used]
        dtype: torch.dtype,
        device: torch.device,
    ) -> None:
        self.rows, self.used = visible.shape
        self.chunks = min(MAX_CHUNKS, self.used // MIN_CHUNK_SLOTS) if self.used >= MIN_SPLIT_SLOTS else 1
        self._visible = visible
        self._positions = positions
        self._slot_positions = slot_positions
        self._dtype = dtype
        self._device = device
        self._max_position = int(positions.max())
        self._sees_all = bool(visible.all())
        self._masks: dict[tuple[int | None, int], torch.Tensor] = {}
        self._chunked: dict[tuple[int | None, int], torch.Tensor] = {}

    def hides_slots(self, window: int | None) -> bool:
        """Return whether the rows need a mask for a window of `window` tokens."""
        return not self._sees_all or (window is not None and self._max_position >= window)

    def within(self, window: int | None, repeats: int = 1) -> torch.Tensor | None:
        """Return the mask [rows * repeats, used slots] for a window of `window` tokens, or None if nothing is masked."""
        if window is not None and self._max_position < window:
            window = None
        if not self.hides_slots(window):
            return None
        if (window, repeats) not in self._masks:
            self._masks[window, repeats] = self._additive(self._hidden(window), repeats, -torch.inf)
        return self._masks[window, repeats]

    def in_chunks(self, window: int | None, repeats: int) -> torch.Tensor:
        """Return the mask [chunks, rows * repeats, length] of equally long chunks that begin `used // chunks` slots apart.

        The last chunk ends with the used slots. So the others overlap their successors, and the mask hides the overlap.
        """
        if (window, repeats) not in self._chunked:
            step, overlap = divmod(self.used, self.chunks)
            windows = np.lib.stride_tricks.sliding_window_view(self._hidden(window), step + overlap, axis=1)
            hidden = windows[:, ::step].transpose(1, 0, 2).copy()
            hidden[:-1, :, step:] = True
            self._chunked[window, repeats] = self._additive(hidden, repeats, HIDDEN_SCORE)
        return self._chunked[window, repeats]

    def _hidden(self, window: int | None) -> NDArray[np.bool_]:
        if window is None:
            return ~self._visible
        distances = self._positions[:, None] - self._slot_positions
        return ~self._visible | (distances >= window)

    def _additive(self, hidden: NDArray[np.bool_], repeats: int, score: float) -> torch.Tensor:
        """Turn the hidden slots [..., rows, slots] into a mask [..., rows * repeats, slots] on the device."""
        *leading, slots = hidden.shape
        padding = -slots % CUDA_ALIGNMENT if self._device.type == "cuda" else 0
        mask = torch.zeros(*leading, repeats, slots + padding, dtype=self._dtype, device=self._device).narrow(-1, 0, slots)
        mask.masked_fill_(torch.from_numpy(hidden).to(self._device).unsqueeze(-2), score)
        return mask.flatten(-3, -2)


def has_efficient_kernel(device: torch.device) -> bool:
    return device.type == "cuda" and not torch.version.hip


@cache
def splits_attention(device: torch.device, dtype: torch.dtype) -> bool:
    """Return whether `_attend_in_chunks` matches plain attention there. Its operator is private, and old cards lack bf16."""
    if not has_efficient_kernel(device):
        return False
    used, random = MIN_SPLIT_SLOTS + 3, torch.Generator().manual_seed(0)
    query, key, value = (torch.randn(1, 2, rows, 64, generator=random).to(device, dtype) for rows in (6, used, used))
    positions = np.arange(used)
    mask = TreeMask(positions <= positions[-3:, None], positions[-3:], positions, dtype, device)
    expected = scaled_dot_product_attention(query, key, value, mask.within(used // 2, 2), scale=0.5).float()
    try:
        found = _attend_in_chunks(query, key, value, mask.in_chunks(used // 2, 2), 0.5).float()
    except (RuntimeError, TypeError) as error:
        if is_out_of_memory(error):
            raise
        return False
    return bool((found - expected).norm() <= MAX_SPLIT_ERROR * expected.norm())


def fold(query: torch.Tensor, kv_heads: int) -> torch.Tensor:
    """Turn queries [1, heads, rows, dim] into [1, KV heads, rows * group, dim]."""
    _, _, rows, dim = query.shape
    return query.view(kv_heads, -1, rows, dim).transpose(1, 2).reshape(1, kv_heads, -1, dim)


def unfold(output: torch.Tensor, rows: int) -> torch.Tensor:
    """Turn an output [1, KV heads, rows * group, dim] into [1, rows, heads, dim]."""
    _, kv_heads, _, dim = output.shape
    return output.view(kv_heads, rows, -1, dim).transpose(0, 1).reshape(1, rows, -1, dim)


def attend(
    query: torch.Tensor,
    key: torch.Tensor,
    value: torch.Tensor,
    mask: TreeMask,
    scaling: float | None = None,
    window: int | None = None,
    sinks: torch.Tensor | None = None,
) -> torch.Tensor:
    """Attend from folded queries to keys and values [1, KV heads, used slots, dim], and return the folded output.

    `sinks` [heads] holds the logits of attention sinks.
    """
    _, kv_heads, folded_rows, dim = query.shape
    value_dim, group = value.shape[3], folded_rows // mask.rows
    is_small = folded_rows <= MAX_FOLDED_ROWS
    if is_small and mask.chunks > 1 and sinks is None and _gains_from_chunks(query, key, value, mask, window):
        return _attend_in_chunks(query, key, value, mask.in_chunks(window, group), scaling)

    additive = mask.within(window, group if is_small else 1)
    if sinks is not None:
        scaling = scaling or dim**-0.5
        query, key, value = _with_sinks(query, key, value, sinks / scaling)
        additive = None if additive is None else pad(additive, (0, 1))
    if is_small:
        output = scaled_dot_product_attention(query, key, value, attn_mask=additive, scale=scaling)
    else:
        # The group is the batch. If its heads had a stride of 0 instead, CUDA's kernel would give a lone last row of a tile the
        # mask of the first row (pytorch#191937).
        query = query.view(kv_heads, mask.rows, group, -1).permute(2, 0, 1, 3)
        key, value = (shared.expand(group, -1, -1, -1) for shared in (key, value))
        output = scaled_dot_product_attention(query, key, value, attn_mask=additive, scale=scaling)
        output = output.permute(1, 2, 0, 3).reshape(1, kv_heads, folded_rows, -1)
    return output if sinks is None else output[..., :value_dim]


def _gains_from_chunks(query: torch.Tensor, key: torch.Tensor, value: torch.Tensor, mask: TreeMask, window: int | None) -> bool:
    """Return whether long attention can be split, and would not get the flash kernel, which splits it by itself."""
    if key.shape[3] % CUDA_ALIGNMENT or value.shape[3] % CUDA_ALIGNMENT or not splits_attention(query.device, query.dtype):
        return False
    unmasked = torch.backends.cuda.SDPAParams(query, key, value, None, 0.0, False, False)
    return mask.hides_slots(window) or not torch.backends.cuda.can_use_flash_attention(unmasked)


def _attend_in_chunks(
    query: torch.Tensor, key: torch.Tensor, value: torch.Tensor, mask: torch.Tensor, scaling: float | None
) -> torch.Tensor:
    """Attend to each chunk of the slots by itself, and merge the outputs by their log-sum-exps, as Flash-Decoding does.

    A mask rules out the flash kernel, and the memory-efficient one starts only a thread block per KV head for a decode frame.
    """
    chunks, folded_rows, length = mask.shape
    step = key.shape[2] // chunks
    key, value = (each[0].unfold(1, length, step).transpose(2, 3) for each in (key, value))  # [KV heads, chunks, length, dim]
    query = query.transpose(0, 1).expand(-1, chunks, -1, -1)
    mask = mask.expand(len(key), -1, -1, -1)
    outputs, log_sums, *_ = torch.ops.aten._scaled_dot_product_efficient_attention(query, key, value, mask, True, scale=scaling)
    shares = log_sums[..., :folded_rows, None].softmax(1)  # The kernel pads the rows.
    merged: torch.Tensor = (outputs * shares).sum(1).to(query.dtype)
    return merged[None]


def _with_sinks(query: torch.Tensor, key: torch.Tensor, value: torch.Tensor, sinks: torch.Tensor) -> tuple[torch.Tensor, ...]:
    """Add a slot whose value is zero, and whose product with a folded query is that head's entry of `sinks`.

    Fused kernels know no sinks, and unfused attention would hold the scores of all heads, rows and slots.
    """
    by_kv_head = sinks.view(key.shape[1], 1, -1)
    query = pad(query, (0, SINK_DIMS))
    key, value = (pad(each, (0, SINK_DIMS, 0, 1)) for each in (key, value))
    query.view(len(by_kv_head), -1, by_kv_head.shape[2], query.shape[3])[..., -1].copy_(by_kv_head)
    key[:, :, -1, -1].fill_(1)
    return query, key, value
