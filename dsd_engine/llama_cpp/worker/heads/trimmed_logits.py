"""Makes a draft head's pass compute only a range of its logits, without a patch of llama.cpp or a copy of any weight.

llama.cpp builds and keeps its usual graph. In place of its product with the LM head, the device gets one product for each part
of the range, with a view of that matrix. They write one after the other into the memory of the whole logits.
"""

import ctypes as C
from functools import lru_cache, partial
from typing import Any

import numpy as np
from numpy.typing import NDArray

from dsd_core.speculation.drafting.vocabulary_ranges import TokenRange
from dsd_engine.llama_cpp.native.layouts import InitParams, Tensor
from dsd_engine.llama_cpp.worker.graph_runner import GraphSplit, P, Replacement
from dsd_engine.llama_cpp.worker.idle_head import LOGITS

ARENA_BYTES = 4096
"""Enough for the descriptions of two views and two products."""
_SIGNATURES: dict[str, tuple[Any, ...]] = {
    "ggml_init": (P, InitParams),
    "ggml_free": (None, P),
    "ggml_view_2d": (P, P, P, C.c_int64, C.c_int64, C.c_size_t, C.c_size_t),
    "ggml_mul_mat": (P, P, P, P),
    "ggml_set_name": (P, P, C.c_char_p),
    "ggml_backend_view_init": (C.c_int, P),
}


class TrimmedPass:
    """One pass with `rows` rows of logits, of which only the range `kept` is needed."""

    def __init__(self, calls: Any, kept: TokenRange, rows: int) -> None:
        self._calls = calls
        self._kept = kept
        self._rows = rows
        self.is_trimmed = False
        """Whether the graph allowed it. Scaled or capped logits stay whole, as do those of a pass that llama.cpp divides."""

    @staticmethod
    def declare(calls: Any) -> None:
        calls.declare(_SIGNATURES)

    def compute(self, split: GraphSplit) -> None:
        """The pass's handler for `GraphRunner.decode`."""
        for found in split.find((LOGITS,)):
            node = Tensor.from_address(found.address)
            if node.ne[:2] == [self._kept.vocab_size, self._rows] and self._calls.ggml_op_name(node.op) == b"MUL_MAT":
                self.is_trimmed = True
                return split.finish_replacing(found.place, self._kept, partial(self._products, node))
        split.finish()

    def unpack(self, buffer: NDArray[np.float32]) -> list[NDArray[np.float32]]:
        """Return each row's logits [kept.size] from llama.cpp's buffer [rows, vocabulary]. They may be views of it."""
        packed, rows, kept = buffer.reshape(-1), self._rows, self._kept
        if rows == 1:
            return [packed[: kept.size]]
        first, second = packed[: rows * kept.stop], packed[rows * kept.stop : rows * kept.size]
        return list(np.concatenate((first.reshape(rows, kept.stop), second.reshape(rows, kept.size - kept.stop)), axis=1))

    def _products(self, logits: Tensor) -> Replacement:
        calls, arena = self._calls, C.create_string_buffer(ARENA_BYTES)
        context = calls.ggml_init(InitParams(ARENA_BYTES, C.addressof(arena), True))
        matrix, states = logits.src[:2]
        width, row_bytes = Tensor.from_address(matrix).ne[0], Tensor.from_address(matrix).nb[1]
        nodes, target = [], logits.data
        for part in self._kept.parts:
            view = calls.ggml_view_2d(context, matrix, width, len(part), row_bytes, part.start * row_bytes)
            calls.ggml_backend_view_init(view)
            nodes.append(calls.ggml_set_name(calls.ggml_mul_mat(context, view, states), LOGITS))
            product = Tensor.from_address(nodes[-1])
            product.buffer, product.data = logits.buffer, target
            product.flags, product.op_params = logits.flags, logits.op_params
            target += product.nb[2]
        calls.ggml_free(context)  # The tensors stay, since the arena is not ggml's.
        return Replacement(nodes, arena)


@lru_cache(maxsize=4)
def token_ids(kept: TokenRange) -> NDArray[np.int64]:
    """Return the ascending ids of a range. The array is shared: do not change it."""
    return np.concatenate([np.arange(part.start, part.stop) for part in kept.parts])
