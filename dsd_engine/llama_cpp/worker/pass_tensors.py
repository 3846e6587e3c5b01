"""The worker's reads and writes of graph tensors during forward passes.

    input tensor    overwritten: all rows with a later span's hidden states, or the image rows with their embeddings
    l_out-i         deepstack: part i + 1 of an image row is added
    RoPE positions  overwritten under M-RoPE, since the KV cache keeps each row's depth as its position
    taps, exit      read. Nothing after the exit is computed

llama.cpp may run a pass as several micro-batches of consecutive rows, each with a graph of its own.
The device pauses at each of these tensors, except where the last micro-batch only reads an output of its graph.
An entry that begins its split is not computed at all, which spares the device a launch.
"""

from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Any

import numpy as np
from numpy.typing import NDArray

from dsd_core.errors import UnsupportedModel
from dsd_engine.llama_cpp.ipc.requests import LoadWeights
from dsd_engine.llama_cpp.native.layouts import Tensor
from dsd_engine.llama_cpp.native.library import setup_advice
from dsd_engine.llama_cpp.worker.batch import address_of
from dsd_engine.llama_cpp.worker.graph_runner import GraphSplit, operation_number

States = NDArray[np.float32]
Step = Callable[[int, range], None]
"""An access to a computed tensor, given its address and the rows of the pass that it holds."""

POSITIONS = b"inp_pos"
"""The graph's input of RoPE positions. It is found as an operand, since early releases do not name it."""


@dataclass(frozen=True, slots=True)
class Stream:
    """A part of the hidden states with graph tensors of its own. Only `Family.merged_streams` makes a second one."""

    columns: slice
    entry: bytes
    """The tensor that incoming hidden states overwrite, if any."""
    exit: bytes
    """The tensor that holds outgoing hidden states, if any."""


def streams_of(request: LoadWeights, width: int, embedding_length: int) -> list[Stream]:
    """Divide a span's hidden states of `width` values. A merged stream is as wide as an embedding, and comes last."""
    entry, exit = request.entry.encode(), request.exit.encode()
    if not request.merged_streams:
        return [Stream(slice(0, width), entry, exit)]
    merged_entry, merged_exit = (name.encode() for name in request.merged_streams)
    border = width - embedding_length
    return [Stream(slice(0, border), entry, exit), Stream(slice(border, width), entry and merged_entry, exit and merged_exit)]


@dataclass(slots=True)
class _Access:
    """A pass's access to one tensor, whose rows are `columns` of the hidden states."""

    columns: slice
    writes: list[Step] = field(default_factory=list)
    is_entry: bool = False
    """Whether the first write replaces all of it."""
    result: int | None = None
    """The index of the array into which it is read, after the writes."""


class PassTensors:
    """The tensor accesses of all passes with the same `taps`. A pass with images adds to an object of its own."""

    def __init__(
        self,
        calls: Any,
        streams: Sequence[Stream],
        taps: Sequence[bytes],
        outputs: Collection[bytes],
        on_launch: Callable[[], None],
    ) -> None:
        """`outputs` are the taps that outlast a pass. `on_launch` is called once in each pass, when the device has all work."""
        self._calls = calls
        self._on_launch = on_launch
        self._main, self._width = streams[0].columns, streams[-1].columns.stop
        self._last = streams[-1].exit
        """The tensor after which its split is abandoned. `IdleHead` empties the later splits."""
        self._outputs = {self._last, *outputs}
        self._accesses: dict[bytes, _Access] = {}
        self._rope: NDArray[np.int32] | None = None
        self._marker = b""
        for stream in streams:
            if stream.entry:
                self._accesses[stream.entry] = _Access(stream.columns, [partial(self._upload, stream.columns)], is_entry=True)
            if stream.exit:
                self._accesses[stream.exit] = _Access(stream.columns, result=0)
        self._required = set(self._accesses)

        returned = [streams[0].exit, *taps] if self._last else taps
        self._read = list(dict.fromkeys(returned))  # The exit may be a tap too.
        self._returned = list(map(self._read.index, returned))
        for index, name in enumerate(self._read):
            self._accesses.setdefault(name, _Access(self._main)).result = index

    def embed_images(self, name: bytes, rows: NDArray[np.int32], embeddings: States) -> None:
        """Give the increasing `rows` of the input tensor `name` their embeddings, [len(rows), parts * width]."""
        first, *deepstack = embeddings.reshape(len(rows), -1, self._main.stop).swapaxes(0, 1)
        self._require(name).writes.append(partial(self._change_rows, rows, first, is_added=False))
        for layer, part in enumerate(deepstack):
            self._require(f"l_out-{layer}".encode()).writes.append(partial(self._change_rows, rows, part, is_added=True))

    def rotate_by(self, name: bytes, positions: NDArray[np.int32]) -> None:
        """Replace the RoPE positions with `positions`, [rows, 4]. The input tensor `name` marks each micro-batch."""
        self._marker, self._rope = name, positions
        self._require(name)
        self._required.add(POSITIONS)

    def begin(self, inputs: NDArray[Any]) -> Callable[[GraphSplit], None] | None:
        """Begin a pass of token ids [rows] or hidden states [rows, width]. Return its handler of splits, if it needs one."""
        self._inputs, self._rows = inputs, len(inputs)
        self._results: list[States] = []
        self._held: dict[bytes, range] = {}
        """The rows that each tensor held when it was last computed."""
        self._unread: list[tuple[_Access, int, range]] = []
        self._is_launched = False
        return self._run if self._accesses else None

    def finish(self, context: int | None) -> list[States]:
        """Wait for the pass. Return the exit if there is one, and the taps, each [rows, width]. An unknown tap is zero.

        Raises UnsupportedModel if the graph lacked another tensor. A release may rename one, and the result is then garbage.
        """
        if not self._is_launched:
            self._on_launch()
        unseen = self._required - self._held.keys()
        returned = [self._result(index) for index in self._returned]
        self._calls.llama_synchronize(context)
        if unseen:
            name = min(unseen).decode()
            raise UnsupportedModel(f"this llama.cpp has no graph tensor {name} to cut at", "serve all layers", setup_advice())
        for access, tensor, rows in self._unread:
            self._download(access, tensor, rows)
        del self._inputs, self._results  # Those of a prefill are large.
        return returned

    def _run(self, split: GraphSplit) -> None:
        found = split.find(tuple(self._accesses))
        if self._rope is not None and all(tensor.name != self._marker for tensor in found):
            self._write_positions(split, self._rope)
        for place, name, tensor, elements, is_first in found:
            access = self._accesses[name]
            start = self._held[name].stop % self._rows if name in self._held else 0
            stop = min(start + elements // (access.columns.stop - access.columns.start), self._rows)
            rows = self._held[name] = range(start, stop)
            if stop == self._rows and name in self._outputs and not access.writes:
                self._unread.append((access, tensor, rows))
            else:
                if access.is_entry and is_first:
                    split.skip(place + 1)
                split.launch(place + 1)
                split.wait()
                for write in access.writes:
                    write(tensor, rows)
                self._download(access, tensor, rows)
            if self._rope is not None and name == self._marker:
                self._write_positions(split, self._rope)
            if name == self._last:
                split.launch(place + 1)
                self._is_launched = stop == self._rows
                if self._is_launched:  # llama_decode itself waits for the pass if the LM head lies on another device.
                    self._on_launch()
                return
        split.finish()

    def _require(self, name: bytes) -> _Access:
        self._required.add(name)
        return self._accesses.setdefault(name, _Access(self._main))

    def _result(self, index: int) -> States:
        """Return an array of this pass. They are allocated on demand, which is usually while the device computes."""
        if not self._results:
            self._results = [np.zeros((self._rows, self._width), np.float32) for _ in self._read]
        return self._results[index]

    def _upload(self, columns: slice, tensor: int, rows: range) -> None:
        if rows:
            packed = np.ascontiguousarray(self._inputs[rows.start : rows.stop, columns])
            self._calls.ggml_backend_tensor_set(tensor, address_of(packed), 0, packed.nbytes)

    def _download(self, access: _Access, tensor: int, rows: range) -> None:
        if rows and access.result is not None:
            packed = np.ascontiguousarray(target := self._result(access.result)[rows.start : rows.stop, access.columns])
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
        places = changed[inside] - rows.start, self._main
        states[places] = states[places] + values[inside] if is_added else values[inside]
        self._calls.ggml_backend_tensor_set(*transfer)

    def _write_positions(self, split: GraphSplit, positions: NDArray[np.int32]) -> None:
        """Overwrite the positions that a split's RoPE nodes read with those of the current micro-batch."""
        rows = self._held.get(self._marker, range(0))
        values = np.ascontiguousarray(positions[rows.start : rows.stop].T)
        for tensor in split.second_sources(operation_number(self._calls, b"ROPE")):
            if self._calls.ggml_nbytes(tensor) == values.nbytes:
                split.wait()
                self._calls.ggml_backend_tensor_set(tensor, values.ctypes.data, 0, values.nbytes)
                self._held[POSITIONS] = rows
