"""Keeps the LM head of a span that returns hidden states from taking memory or time.

llama.cpp computes the last layer only for rows that are marked as outputs, and provides logits for each of them: in its compute
buffer, in its output buffer, and with a copy from one to the other. That is 2.5 GB twice for 4,096 rows of a vocabulary of
150,000. So the logits are taken out of each graph before it is allocated, and the output buffer is address space that is never
written.

The final norm and the head may also lie on another device than the span's exit. llama.cpp would copy the hidden states there,
and wake all CPU threads. So every split after the exit's loses its nodes and its inputs.
"""

import ctypes as C
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from typing import Any

from dsd_engine.llama_cpp.native.layouts import Tensor
from dsd_engine.llama_cpp.native.private_abi import (
    ALLOC_BUFFER,
    BUFFER_WORDS,
    GET_TENSOR_ASYNC,
    GRAPH_OPTIMIZE,
    POINTER_BYTES,
    SPLIT_INPUTS,
    Graph,
)
from dsd_engine.llama_cpp.worker.batch import address_of
from dsd_engine.llama_cpp.worker.graph_outputs import mark_as_output
from dsd_engine.llama_cpp.worker.graph_runner import Optimize, P, replaced, wrap
from dsd_engine.model.host_memory import private_block, release_pages

MAX_SOURCES = 10
"""The most operands of a graph node."""
OP_NONE = 0
LOGITS = b"result_output"

_Allocate = C.CFUNCTYPE(P, P, C.c_size_t)
_GetTensor = C.CFUNCTYPE(None, P, P, P, C.c_size_t, C.c_size_t)
_SIGNATURES: dict[str, tuple[Any, ...]] = {
    "ggml_backend_cpu_buffer_type": (P,),
    "ggml_backend_dev_host_buffer_type": (P, P),
    "ggml_backend_cpu_buffer_from_ptr": (P, P, C.c_size_t),
}


class IdleHead:
    """The hooks of one context, which must not outlive this object."""

    def __init__(self, calls: Any, devices: list[int], exit: bytes, output_bytes: int) -> None:
        """`devices` are the handles of the model's GPUs, and `output_bytes` bounds what the largest pass outputs.

        `exit` names the last tensor that is needed, which can be read after the pass. Raises OSError if the system refuses
        that much address space.
        """
        calls.declare(_SIGNATURES)
        self._calls = calls
        self._devices = devices
        self._exit = exit
        self._unused_nodes = 0
        """The address at which the next split's nodes begin if it follows the exit. All are views of one array."""
        self._block = private_block(output_bytes)
        self._address = address_of(self._block)
        self._buffer: int | None = None
        self._buffer_bytes = 0
        self._hooks: list[Any] = []

    @contextmanager
    def creating_context(self) -> Iterator[None]:
        """Provide the output buffer of the context that is created in this block. It is the first host buffer allocated."""
        buffer_types = {self._calls.ggml_backend_cpu_buffer_type()}
        buffer_types.update(filter(None, map(self._calls.ggml_backend_dev_host_buffer_type, self._devices)))
        with ExitStack() as undo:
            for buffer_type in buffer_types:
                original = _Allocate(P.from_address(buffer_type + ALLOC_BUFFER * POINTER_BYTES).value or 0)
                hook = _Allocate(partial(self._allocate, original))
                self._hooks.append(hook)
                undo.enter_context(replaced(buffer_type, ALLOC_BUFFER, hook))
            yield

    def on_backend(self, backend: int) -> None:
        """Install the hooks in a backend that llama.cpp has just created."""
        self._hooks.append(wrap(backend, GRAPH_OPTIMIZE, Optimize, self._prune))
        self._hooks.append(wrap(backend, GET_TENSOR_ASYNC, _GetTensor, self._get_tensor))

    def widen_output(self) -> None:
        """Let the new context's output buffer cover the whole block. llama.cpp has cleared it, and will never replace it."""
        if self._buffer is None:
            return
        release_pages(self._address, len(self._block))  # Clearing it has made a row of logits per sequence resident.
        words = (C.c_size_t * BUFFER_WORDS).from_address(self._buffer)
        for index in range(1, BUFFER_WORDS):
            if (words[index - 1], words[index]) == (self._address, self._buffer_bytes):
                words[index] = len(self._block)
                return

    def _allocate(self, original: Any, buffer_type: int, nbytes: int) -> Any:
        if self._buffer_bytes or nbytes > len(self._block):
            self._buffer_bytes = self._buffer_bytes or nbytes
            return original(buffer_type, nbytes)
        self._buffer, self._buffer_bytes = self._calls.ggml_backend_cpu_buffer_from_ptr(self._address, nbytes), nbytes
        return self._buffer

    def _prune(self, original: Any, backend: int, graph: int, params: int | None) -> None:
        """Take the unused work out of a split. llama.cpp passes those of each new graph in order, before it allocates them."""
        split = Graph.from_address(graph)
        is_unused = split.nodes == self._unused_nodes
        if exit := self._calls.ggml_graph_get_tensor(graph, self._exit):
            mark_as_output(exit)
        if original is not None:
            original(backend, graph, params)
        self._drop_logits(graph)
        self._unused_nodes = split.nodes + split.n_nodes * POINTER_BYTES if is_unused or exit else 0
        if is_unused:
            empty_split(graph)

    def _drop_logits(self, graph: int) -> None:
        """Disable the graph nodes that compute the logits, from the last one back to the LM head's matrix product.

        Each becomes a no-op. It also gets a dummy data pointer, since ggml allocates no memory for a node that has one.
        """
        if not (address := self._calls.ggml_graph_get_tensor(graph, LOGITS)):
            return
        node = Tensor.from_address(address)
        vocab_size = node.ne[0]
        while node.ne[0] == vocab_size and not node.data and node.src[0]:  # A weight has data.
            node.op, node.data = OP_NONE, self._address
            node = Tensor.from_address(node.src[0])

    def _get_tensor(self, original: Any, backend: int, tensor: int, target: int, offset: int, nbytes: int) -> None:
        if 0 <= target - self._address < len(self._block) or Tensor.from_address(tensor).data == self._address:
            return
        if original is not None:
            original(backend, tensor, target, offset, nbytes)
        else:
            self._calls.ggml_backend_synchronize(backend)
            self._calls.ggml_backend_tensor_get(tensor, target, offset, nbytes)


def empty_split(graph: int) -> None:
    """Take the nodes and the inputs from the split whose graph is at this address, so that nothing is computed or copied."""
    split, inputs = Graph.from_address(graph), C.c_uint32.from_address(graph + SPLIT_INPUTS)
    if inputs.value <= MAX_SOURCES * split.n_nodes:  # A fork may have a pointer there, and then keeps its copies.
        inputs.value = 0
    split.n_nodes = 0
