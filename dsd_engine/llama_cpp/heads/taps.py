"""Taps: the inputs of some layers, which each span adds to a frame for the draft head at the last stage."""

from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from typing import Any

import numpy as np
from numpy.typing import NDArray

from dsd_core.wire.heads import TAP_DTYPE
from dsd_core.wire.hidden import HiddenStates
from dsd_engine.llama_cpp.ipc.bfloat16 import to_bfloat16
from dsd_engine.llama_cpp.kv_cache.branches import Row, SessionTree
from dsd_engine.model.interface import Output, Taps
from dsd_engine.weights.gguf.span_file import SpanFile


@dataclass(slots=True)
class _Frame:
    inputs: NDArray[Any]
    earlier: HiddenStates | None
    layers: list[int]
    """The tapped layers so far, counted from the span's first."""
    own: dict[int, NDArray[np.uint16]] = field(default_factory=dict)
    """The states [rows, hidden_size] that the worker has returned, by layer."""


class BatchTaps:
    """Collects the taps of a batch's frames across the forward passes that compute them."""

    def __init__(self, file: SpanFile) -> None:
        self._file = file
        self._frames: dict[SessionTree, _Frame] = {}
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
        span = self._file.layers
        layers = [layer - span.start for layer in taps.layers if layer < span.stop or span.stop == self._file.num_layers]
        if layers:
            self._frames[owner] = _Frame(inputs, taps.earlier, layers)
            self._layers = sorted({*self._layers, *[layer for layer in layers if layer > 0]})

    def received(self, owner: SessionTree, rows: list[int] | slice) -> NDArray[np.uint16]:
        """Return the taps of some of a frame's rows that need no pass: those of earlier spans, and this one's input."""
        frame = self._frames[owner]
        states = np.empty((len(frame.inputs), 0), np.uint16)
        if frame.earlier is not None:
            states = np.frombuffer(frame.earlier.data, np.uint16).reshape(len(frame.inputs), -1)
        return np.hstack((states[rows], to_bfloat16(frame.inputs[rows]))) if 0 in frame.layers else states[rows]

    def take(self, rows: Sequence[Row], tapped: Sequence[NDArray[np.float32]]) -> None:
        """Distribute the states [rows, hidden_size] of each wanted layer to the frames. Recomputed rows are discarded."""
        for owner, frame in self._frames.items():
            places = {row.index: place for place, row in enumerate(rows) if row.branches is owner and row.index is not None}
            for layer, values in zip(self._layers, tapped, strict=True):
                if layer in frame.layers:
                    states = frame.own.setdefault(layer, np.empty((len(frame.inputs), values.shape[1]), np.uint16))
                    states[list(places)] = to_bfloat16(values[list(places.values())])

    def add_to(self, owner: SessionTree, output: Output) -> Output:
        """Return a finished frame's output with its taps."""
        if (frame := self._frames.get(owner)) is None:
            return output
        joined = np.hstack([self.received(owner, slice(None)), *frame.own.values()])
        return replace(output, taps=HiddenStates(TAP_DTYPE, len(joined), joined.shape[1], joined.tobytes()))

    def clear(self) -> None:
        self._frames, self._layers = {}, []
