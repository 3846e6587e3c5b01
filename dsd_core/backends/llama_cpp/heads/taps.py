"""Taps: the inputs of some layers, which each span adds to a frame for the draft head at the last stage.

Every tap is rounded to bfloat16, even if it never crosses the network, so drafts do not depend on where the model is split.
"""

from collections.abc import Sequence
from dataclasses import replace
from typing import Any

import numpy as np
from numpy.typing import NDArray

from dsd_core.backends.llama_cpp.kv_cache.branches import Row, SessionTree
from dsd_core.gguf.span_file import SpanFile
from dsd_core.model.interface import Output, Taps
from dsd_core.wire.heads import TAP_DTYPE
from dsd_core.wire.hidden import HiddenStates

MAX_TAP_MAGNITUDE = 65504.0
"""Tapped values are clamped to the range of float16, to which llama.cpp converts the input of float16 weights."""


class BatchTaps:
    """Collects the taps of a batch's frames across the forward passes that compute them."""

    def __init__(self, file: SpanFile) -> None:
        self._file = file
        self._frames: dict[SessionTree, dict[int, NDArray[np.uint16]]] = {}
        """For each tapped frame, the states [rows, hidden_size] by layer, counted from the span's first."""
        self._layers: list[int] = []
        """The layers that the worker must tap, counted from the span's first."""

    @property
    def is_wanted(self) -> bool:
        return bool(self._layers)

    @property
    def wanted(self) -> list[str]:
        """The names of the graph tensors that the worker must tap. A layer's input is the output of the one before."""
        family, end = self._file.family, len(self._file.layers)
        inner = family.exit if "{last}" in family.exit else family.layer_output
        return [(family.exit if layer == end else inner).format(last=layer - 1) for layer in self._layers]

    def begin(self, owner: SessionTree, taps: Taps | None, inputs: NDArray[Any]) -> None:
        """Add a frame. In a later span, its `inputs` are the tap of the first layer."""
        if taps is None:
            return
        span, head = self._file.layers, self._file.head
        shape = len(inputs), head.tap_width if head else self._file.hidden_size
        layers = [layer - span.start for layer in taps.layers if layer < span.stop or span.stop == self._file.num_layers]
        states = self._frames[owner] = {layer: np.zeros(shape, np.uint16) for layer in layers}
        if taps.earlier is not None:
            earlier = np.frombuffer(taps.earlier.data, np.uint16).reshape(shape[0], -1, shape[1])
            states.update(zip(layers, earlier.swapaxes(0, 1), strict=False))
        if 0 in states:
            states[0] = to_bfloat16(inputs)
        self._layers = sorted({*self._layers, *(layer for layer in layers if layer > 0)})

    def take(self, rows: Sequence[Row], tapped: Sequence[NDArray[np.float32]]) -> None:
        """Distribute the states [rows, hidden_size] of each wanted layer to the frames. Recomputed rows are discarded."""
        for owner, states in self._frames.items():
            places = {row.index: place for place, row in enumerate(rows) if row.branches is owner and row.index is not None}
            for layer, values in zip(self._layers, tapped, strict=False):  # a pass without rows has none
                if layer in states:
                    states[layer][list(places)] = to_bfloat16(values[list(places.values())])

    def add_to(self, owner: SessionTree, output: Output) -> Output:
        """Return a finished frame's output with its taps."""
        if not (states := self._frames.pop(owner, None)):
            return output
        joined = np.hstack(list(states.values()))
        return replace(output, taps=HiddenStates(TAP_DTYPE, len(joined), joined.shape[1], joined.tobytes()))

    def clear(self) -> None:
        self._frames, self._layers = {}, []


def to_bfloat16(values: NDArray[np.float32]) -> NDArray[np.uint16]:
    """Round to the nearest bfloat16, and return its bits."""
    return ((values.view(np.uint32) + np.uint32(0x8000)) >> 16).astype(np.uint16)


def from_bfloat16(data: bytes) -> NDArray[np.float32]:
    """Decode taps. They may come from a peer, so NaN and values out of range are clamped."""
    values = (np.frombuffer(data, np.uint16).astype(np.uint32) << 16).view(np.float32)
    clamped: NDArray[np.float32] = np.where(np.isnan(values), 0, values).clip(-MAX_TAP_MAGNITUDE, MAX_TAP_MAGNITUDE)
    return clamped
