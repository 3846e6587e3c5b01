"""The worker's reads and writes of graph tensors during one forward pass.

    input tensor    overwritten: all rows with a later span's hidden states, or the image rows with their embeddings
    l_out-i         deepstack: part i + 1 of an image row is added
    RoPE positions  overwritten under M-RoPE, since the KV cache keeps each row's depth as its position
    taps, exit      read. Nothing after the exit is computed

llama.cpp may run a pass as several micro-batches of consecutive rows, each with a graph of its own.
"""

from collections.abc import Callable
from functools import cache, partial
from itertools import count
from typing import Any

import numpy as np
from numpy.typing import NDArray

from dsd_core.backends.llama_cpp.native.layouts import Tensor
from dsd_core.backends.llama_cpp.native.library import INSTALL
from dsd_core.backends.llama_cpp.worker.batch import address_of
from dsd_core.backends.llama_cpp.worker.graph_runner import GraphSplit
from dsd_core.errors import UnsupportedModel

States = NDArray[np.float32]
Step = Callable[[int, range], None]
"""An access to a computed tensor, given its address and the rows of the pass that it holds."""

POSITIONS = b"inp_pos"
"""The graph's input of RoPE positions. It is found as an operand, since early releases do not name it."""


class PassTensors:
    """The tensor accesses of a pass of `rows` rows. Those of one tensor run in the order in which they were added."""

    def __init__(self, calls: Any, rows: int, width: int, merged_width: int = 0) -> None:
        """The last `merged_width` of a hidden state's `width` values are a tensor of their own (`Family.merged_streams`)."""
        self._calls = calls
        self._rows = rows
        self._width = width - merged_width
        self._merged_width = merged_width
        self._merged: set[bytes] = set()
        self._steps: dict[bytes, list[Step]] = {}
        self._held: dict[bytes, range] = {}
        """The rows that each tensor held when it was last computed."""
        self._required: set[bytes] = set()
        self._read: dict[bytes, States] = {}
        self._last = b""
        """The tensor after which its split is abandoned."""
        self._rope: NDArray[np.int32] | None = None
        self._marker = b""

    def __bool__(self) -> bool:
        return bool(self._steps)

    def overwrite(self, name: bytes, states: States, merged: bytes = b"") -> None:
        """Replace a tensor, and that of the merged stream, with `states`, shape [rows, width]."""
        self._add(name, partial(self._upload, states[:, : self._width]))
        if merged:
            self._merged.add(merged)
            self._add(merged, partial(self._upload, states[:, self._width :]))

    def read(self, name: bytes, merged: bytes = b"", *, is_required: bool = True) -> States:
        """Return an array [rows, width] that the pass fills with a tensor. It stays zero if the graph has no such tensor."""
        if name not in self._read:  # The exit may be a tap too.
            states = self._read[name] = np.zeros((self._rows, self._width + self._merged_width), np.float32)
            self._steps.setdefault(name, []).append(partial(self._download, states[:, : self._width]))
        if merged:
            self._merged.add(merged)
            self._add(merged, partial(self._download, self._read[name][:, self._width :]))
        if is_required:
            self._required.add(name)
        return self._read[name]

    def stop_after(self, name: bytes) -> None:
        """Skip the rest of the split that computes this tensor, which must be read. `IdleHead` empties the later splits."""
        self._last = name

    def embed_images(self, name: bytes, rows: NDArray[np.int32], embeddings: States) -> None:
        """Give the increasing `rows` of the input tensor `name` their embeddings, [len(rows), parts * width]."""
        first, *deepstack = embeddings.reshape(len(rows), -1, self._width).swapaxes(0, 1)
        self._add(name, partial(self._change_rows, rows, first, is_added=False))
        for layer, part in enumerate(deepstack):
            self._add(f"l_out-{layer}".encode(), partial(self._change_rows, rows, part, is_added=True))

    def rotate_by(self, name: bytes, positions: NDArray[np.int32]) -> None:
        """Replace the RoPE positions with `positions`, [rows, 4]. The input tensor `name` marks each micro-batch."""
        self._marker, self._rope = name, positions
        self._steps.setdefault(name, [])
        self._required |= {name, POSITIONS}

    def run(self, split: GraphSplit) -> None:
        """Compute a split, with a pause at each of its tensors that is accessed."""
        found = split.find(self._steps)
        if self._rope is not None and all(name != self._marker for _, name, _ in found):
            self._write_positions(split, self._rope)
        for index, name, tensor in found:
            split.run_through(index)
            start = self._held[name].stop % self._rows if name in self._held else 0
            width = self._merged_width if name in self._merged else self._width
            rows = self._held[name] = range(start, min(start + Tensor.from_address(tensor).rows(width), self._rows))
            for step in self._steps[name]:
                step(tensor, rows)
            if self._rope is not None and name == self._marker:
                self._write_positions(split, self._rope)
            if name == self._last:
                return
        split.finish()

    def require_complete(self) -> None:
        """Raise UnsupportedModel if the graph lacked a tensor. A release may rename one, and the result is then garbage."""
        if unseen := self._required - self._held.keys():
            name = min(unseen).decode()
            raise UnsupportedModel(
                f"this llama.cpp has no graph tensor {name} to cut at", f"serve all layers, or run {INSTALL}"
            )

    def _add(self, name: bytes, step: Step) -> None:
        self._steps.setdefault(name, []).append(step)
        self._required.add(name)

    def _upload(self, states: States, tensor: int, rows: range) -> None:
        if rows:
            packed = np.ascontiguousarray(states[rows.start : rows.stop])
            self._calls.ggml_backend_tensor_set(tensor, address_of(packed), 0, packed.nbytes)

    def _download(self, states: States, tensor: int, rows: range) -> None:
        if rows:
            packed = np.ascontiguousarray(target := states[rows.start : rows.stop])
            self._calls.ggml_backend_tensor_get(tensor, address_of(packed), 0, packed.nbytes)
            if packed is not target:
                target[:] = packed

    def _change_rows(self, changed: NDArray[np.int32], values: States, tensor: int, rows: range, *, is_added: bool) -> None:
        inside = slice(*np.searchsorted(changed, (rows.start, rows.stop)))
        if inside.start == inside.stop:
            return
        # The input is a strided view if llama.cpp itself expects deepstack rows.
        states = np.empty((len(rows), Tensor.from_address(tensor).nb[1] // values.itemsize), np.float32)
        transfer = tensor, states.ctypes.data, 0, min(states.nbytes, self._calls.ggml_nbytes(tensor))
        self._calls.ggml_backend_tensor_get(*transfer)
        places = changed[inside] - rows.start, slice(self._width)
        states[places] = states[places] + values[inside] if is_added else values[inside]
        self._calls.ggml_backend_tensor_set(*transfer)

    def _write_positions(self, split: GraphSplit, positions: NDArray[np.int32]) -> None:
        """Overwrite the positions that a split's RoPE nodes read with those of the current micro-batch."""
        rows = self._held.get(self._marker, range(0))
        values = np.ascontiguousarray(positions[rows.start : rows.stop].T)
        for tensor in split.second_sources(_rope_operation(self._calls)):
            if self._calls.ggml_nbytes(tensor) == values.nbytes:
                split.wait()
                self._calls.ggml_backend_tensor_set(tensor, values.ctypes.data, 0, values.nbytes)
                self._held[POSITIONS] = rows


@cache
def _rope_operation(calls: Any) -> int:
    """Return the number of GGML_OP_ROPE, which differs between releases."""
    return next(operation for operation in count() if calls.ggml_op_name(operation) == b"ROPE")
