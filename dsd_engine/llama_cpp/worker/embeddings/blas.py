"""Computes an encoder's products with F16 weights in numpy's BLAS, which llama.cpp's portable CPU builds lack.

They are three quarters of a pass, and BLAS has kernels for the machine's widest vectors. Each product becomes a custom
operation of ggml, whose threads each multiply a slice of the weights. A thread pool in BLAS would spin against them.
"""

import ctypes as C
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import numpy as np
from numpy.typing import NDArray

from dsd_engine.llama_cpp.native.layouts import Batch, Tensor
from dsd_engine.llama_cpp.native.library import P
from dsd_engine.llama_cpp.native.private_abi import CustomOperation, CustomParams
from dsd_engine.llama_cpp.worker.batch import memory_at
from dsd_engine.llama_cpp.worker.graph_runner import GraphRunner, GraphSplit, operation_number
from dsd_engine.weights.gguf.conversion.numbers import F16, F32

MIN_ROWS = 128
"""The smallest pass for BLAS, which first needs all weights converted to float32."""
TEST_ROWS, TEST_MARGIN = 256, 1.2
"""The rows of the speed test, and the factor by which BLAS may lose it: it gains in a full pass, and a short test is noisy."""
ALL_THREADS = -1
"""GGML_N_TASKS_MAX."""

_SIGNATURES: dict[str, tuple[Any, ...]] = {
    "ggml_backend_buffer_is_host": (C.c_bool, P),
    "ggml_backend_is_cpu": (C.c_bool, P),
    "ggml_cpu_fp16_to_fp32": (None, P, P, C.c_int64),
    "ggml_get_data": (P, P),
    "ggml_is_contiguous": (C.c_bool, P),
}


class Blas:
    """Runs the passes of one context. Raises AttributeError for a build that loads its CPU backend as a plugin."""

    def __init__(self, calls: Any) -> None:
        calls.declare(_SIGNATURES)
        self._calls, self._runner = calls, GraphRunner(calls)
        self._mul_mat, self._custom = operation_number(calls, b"MUL_MAT"), operation_number(calls, b"CUSTOM")
        self._params = CustomParams(CustomOperation(self._multiply), ALL_THREADS, None)
        self._operands: dict[int, tuple[int, NDArray[np.float32], NDArray[np.float32]]] = {}
        """The addresses of each product's weights [out, in], input [rows, in] and output [rows, out], by its node."""
        self._backends: list[int] = []
        self._error: Exception | None = None

    @contextmanager
    def attaching(self) -> Iterator[None]:
        """Attach to the context that is created in this block."""
        self._backends = []
        with self._runner.attaching(self._backends.append):
            yield

    @property
    def is_applicable(self) -> bool:
        """False if the context has an accelerator of its own, such as Apple's BLAS, which runs no custom operation."""
        return all(map(self._calls.ggml_backend_is_cpu, self._backends))

    def decode(self, context: int | None, batch: Batch) -> int:
        """Run llama_decode, and return its result."""
        return self._runner.decode(context, batch, self._run)

    def _run(self, split: GraphSplit) -> None:
        originals, self._operands, self._error = [], {}, None
        for address in split.nodes.tolist():
            node = Tensor.from_address(address)
            if node.op == self._mul_mat and self._is_matrix(node.src[0], F16) and self._is_matrix(node.src[1], F32):
                weights = self._calls.ggml_get_data(node.src[0])
                self._operands[address] = weights, self._floats(node.src[1]), self._floats(address)
                originals.append((node, node.op_params[:]))
                node.op = self._custom
                C.memmove(node.op_params, C.byref(self._params), C.sizeof(self._params))
        split.finish()
        for node, params in originals:  # llama.cpp reuses a graph.
            node.op, node.op_params[:] = self._mul_mat, params
        if self._error is not None:
            raise self._error

    def _multiply(self, node: int, thread: int, threads: int, _: int | None) -> None:
        try:
            stored, rows, output = self._operands[node]
            start, stop = output.shape[1] * thread // threads, output.shape[1] * (thread + 1) // threads
            weights = np.empty((stop - start, rows.shape[1]), np.float32)
            self._calls.ggml_cpu_fp16_to_fp32(stored + 2 * start * rows.shape[1], weights.ctypes.data, weights.size)
            np.matmul(rows, weights.T, out=output[:, start:stop])
        except Exception as error:  # ctypes would only print it
            self._error = error

    def _is_matrix(self, address: int, kind: int) -> bool:
        tensor = Tensor.from_address(address)
        if tensor.type != kind or tensor.ne[2:] != [1, 1] or not self._calls.ggml_is_contiguous(address):
            return False
        return bool(self._calls.ggml_backend_buffer_is_host(tensor.buffer))  # Repacked weights have another layout.

    def _floats(self, address: int) -> NDArray[np.float32]:
        width, rows = Tensor.from_address(address).ne[:2]
        return np.frombuffer(memory_at(self._calls.ggml_get_data(address), 4 * width * rows), np.float32).reshape(rows, width)
