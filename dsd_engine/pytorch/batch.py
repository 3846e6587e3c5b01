"""The sessions of one forward pass: their rows share every matrix product, and each attends to its own KV cache.

    rows of the pass    | a a a a a | b | c c c | padding |       a prefill chunk, a plain token and a tree
    linear layers       |<----------- one product ------->|
    attention           | KV of a   | b | c     |

transformers accepts attention functions registered by name, and builds no mask for a name that it does not know. So
`tree_attention` both fills the KV caches and masks them, whatever the model family. Everything else in a layer treats each row
by itself, so no value of one session, or of the padding, reaches another.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import accumulate
from typing import Any, NamedTuple, Protocol

import numpy as np
import torch
from numpy.typing import NDArray

from dsd_engine.model.interface import TreeRows
from dsd_engine.pytorch import tensors
from dsd_engine.pytorch.attention import TreeMask, attend, fold, unfold
from dsd_engine.pytorch.kv_cache import KvStore

ATTENTION_NAME = "dsd_tree"


@dataclass(frozen=True, slots=True)
class SpanInput:
    """One session's input to a span, with one row per tree token. Ancestors must be in the same input or an earlier one."""

    kv: KvStore
    slots: NDArray[np.int64]
    """The distinct KV slot of each row, shape [rows]. Consecutive ascending slots are fastest."""
    positions: NDArray[np.int64]
    """Depth of each row in the token tree, which is its RoPE position; shape [rows]."""
    visible: NDArray[np.bool_]
    """Mask [rows, used] of the KV slots that each row attends to, including its own. `used` is the highest used slot + 1."""
    slot_positions: NDArray[np.int64]
    """Position of the token in each KV slot, shape [used]. Entries of free slots are arbitrary."""
    tokens: NDArray[np.int64] | None
    """Input token ids, shape [rows]; None except for the first span."""
    hidden: torch.Tensor | None
    """Input hidden states [rows, hidden_size], in any dtype and on any device; None for the first span."""
    asked: Sequence[int] | None = None
    """Indices of the rows that need logits, or None for all. In the last span, the output of other rows is undefined."""

    @classmethod
    def of(cls, rows: TreeRows) -> "SpanInput":
        """Build a span's input: release the KV slots of freed tree tokens, then allocate slots for the new rows."""
        kv = KvStore.of(rows.kv_cache)
        kv.tree.free(rows.freed)
        taken = kv.tree.take(rows.ids, rows.parents, rows.positions)
        tokens, hidden = (rows.tokens, None) if rows.hidden is None else (None, tensors.unpack(rows.hidden))
        return cls(kv, taken.slots, rows.positions, taken.visible, taken.slot_positions, tokens, hidden, rows.asked)

    @property
    def asked_rows(self) -> Sequence[int]:
        return range(len(self.slots)) if self.asked is None else self.asked

    def part(self, start: int, stop: int) -> "SpanInput":
        """Return some consecutive rows. Parents come first, so consecutive parts give the same output as the whole."""
        rows = slice(start, stop)
        return replace(
            self,
            slots=self.slots[rows],
            positions=self.positions[rows],
            visible=self.visible[rows],
            tokens=None if self.tokens is None else self.tokens[rows],
            hidden=None if self.hidden is None else self.hidden[rows],
            asked=None if self.asked is None else [row - start for row in self.asked if start <= row < stop],
        )


def asked_rows(sessions: Sequence[SpanInput]) -> list[int]:
    """Return the rows of a pass over these sessions that need logits."""
    starts = accumulate((len(each.slots) for each in sessions), initial=0)
    return [start + row for each, start in zip(sessions, starts, strict=False) for row in each.asked_rows]


class AttentionCall(NamedTuple):
    """The arguments that one layer passes to attention, for all rows of a pass."""

    layer: int
    query: torch.Tensor
    """The folded queries, shape [1, KV heads, rows * group, dim]."""
    key: torch.Tensor
    """The new keys, shape [1, KV heads, rows, dim]."""
    value: torch.Tensor
    scaling: float | None
    window: int | None
    sinks: torch.Tensor | None


class Attention(Protocol):
    def attend(self, call: AttentionCall) -> torch.Tensor:
        """Return the folded output of a layer's attention, shape [1, KV heads, rows * group, dim]."""


class Batch:
    """The inputs of one forward pass. `kv_layers` maps each layer of the span to its place in a session's KV cache."""

    def __init__(
        self, sessions: Sequence[SpanInput], kv_layers: Mapping[int, int], dtype: torch.dtype, device: torch.device
    ) -> None:
        self.counts = [len(each.slots) for each in sessions]
        self.rows = sum(self.counts)
        self.sessions = sessions
        self._kv_layers = kv_layers
        self._dtype = dtype
        self._writers = [each.kv.writer(each.slots, len(each.slot_positions)) for each in sessions]
        self._masks = [TreeMask(each.visible, each.positions, each.slot_positions, dtype, device) for each in sessions]

    def inputs(self, padding: int = 0) -> tuple[torch.Tensor, torch.Tensor]:
        """Return the token ids [1, rows] or hidden states [1, rows, hidden_size], and the positions [1, rows], on the CPU."""
        zeros = np.zeros(padding, np.int64)
        positions = torch.from_numpy(np.concatenate([*(each.positions for each in self.sessions), zeros]))
        if hidden := [each.hidden.to("cpu", self._dtype) for each in self.sessions if each.hidden is not None]:
            return torch.cat([*hidden, hidden[0].new_zeros(padding, hidden[0].shape[1])])[None], positions[None]
        tokens = [each.tokens for each in self.sessions if each.tokens is not None]
        return torch.from_numpy(np.concatenate([*tokens, zeros]))[None], positions[None]

    def attend(self, call: AttentionCall) -> torch.Tensor:
        outputs = self.attend_each(call)
        return outputs[0] if len(outputs) == 1 else torch.cat(outputs, 2)

    def attend_each(self, call: AttentionCall) -> list[torch.Tensor]:
        """Store each session's keys and values, and return its folded output. Padding rows come last, as their own queries."""
        layer, rows = self._kv_layers[call.layer], call.key.shape[2]
        counts = self.counts if rows == self.rows else [*self.counts, rows - self.rows]
        group = call.query.shape[2] // rows
        outputs = _split(call.query, [count * group for count in counts])
        new = zip(self._writers, self._masks, _split(call.key, counts), _split(call.value, counts), strict=False)
        for number, (writer, mask, keys, values) in enumerate(new):
            keys, values = writer.update(keys, values, layer)
            outputs[number] = attend(outputs[number], keys, values, mask, call.scaling, call.window, call.sinks)
        return outputs


class LatentBatch(Batch):
    """A batch of a model with latent attention (MLA), whose layers expand the whole KV cache before they attend.

    It is also transformers' cache object, with the one method that an attention layer calls.
    """

    def update(self, latents: torch.Tensor, rotary: torch.Tensor, layer: int, **_: Any) -> tuple[torch.Tensor, torch.Tensor]:
        """Store a layer's new latents and rotary keys [1, 1, rows, width], and return all sessions' used slots side by side.

        transformers 5.24 and later also pass arguments for other cache types.
        """
        new = zip(self._writers, _split(latents, self.counts), _split(rotary, self.counts), strict=True)
        cached = [writer.update(keys, values, self._kv_layers[layer]) for writer, keys, values in new]
        if len(cached) == 1:
            return cached[0]
        return torch.cat([keys for keys, _ in cached], 2), torch.cat([values for _, values in cached], 2)

    def attend_each(self, call: AttentionCall) -> list[torch.Tensor]:
        used = [mask.used for mask in self._masks]
        each = zip(_split(call.query, self.counts), _split(call.key, used), _split(call.value, used), self._masks, strict=True)
        return [attend(query, keys, values, mask, call.scaling) for query, keys, values, mask in each]


def _split(tensor: torch.Tensor, counts: list[int]) -> list[torch.Tensor]:
    """Return views of consecutive parts of a tensor [1, heads, rows, dim] that have so many rows."""
    return [tensor] if len(counts) == 1 else list(tensor.split_with_sizes(counts, 2))


def tree_attention(
    module: Any,
    query: torch.Tensor,
    key: torch.Tensor,
    value: torch.Tensor,
    attention_mask: torch.Tensor | None,
    *,
    attention: Attention,
    scaling: float | None = None,
    sliding_window: int | None = None,
    s_aux: torch.Tensor | None = None,
    **_: Any,
) -> tuple[torch.Tensor, None]:
    """Hand a layer's queries [1, heads, rows, dim] to the pass's `attention`, and return the output [1, rows, heads, dim]."""
    call = AttentionCall(module.layer_idx, fold(query, key.shape[1]), key, value, scaling, sliding_window, s_aux)
    return unfold(attention.attend(call), query.shape[2]), None


def register_attention() -> str:
    """Register `tree_attention` as an attention implementation of transformers, and return its name. Idempotent."""
    from transformers import AttentionInterface

    AttentionInterface.register(ATTENTION_NAME, tree_attention)
    return ATTENTION_NAME
