"""The worker side of taps: copies the inputs of some layers out of the graph while a forward pass runs."""

import ctypes as C
from collections.abc import Sequence
from typing import Any

import numpy as np
from numpy.typing import NDArray


class TapReader:
    """The taps of the current pass. The span's eval callback calls `read` for each tensor that is named in `wanted`."""

    def __init__(self, calls: Any) -> None:
        calls.declare({"ggml_nbytes": (C.c_size_t, C.c_void_p)})
        self._calls = calls
        self.wanted: dict[bytes, NDArray[np.float32]] = {}

    def begin(self, layers: Sequence[int], rows: int, width: int) -> None:
        """Tap these layers of the span in the next pass. A layer's input is the output of the one before."""
        self.wanted.update({f"l_out-{layer - 1}".encode(): np.zeros((rows, width), np.float32) for layer in layers})

    def read(self, name: bytes, tensor: int) -> None:
        states = self.wanted[name]
        if self._calls.ggml_nbytes(tensor) == states.nbytes:  # clients choose the layers, so another shape must not abort
            self._calls.ggml_backend_tensor_get(tensor, states.ctypes.data, 0, states.nbytes)

    def finish(self) -> list[NDArray[np.float32]]:
        """Stop tapping, and return the states [rows, width] of each layer."""
        tapped = list(self.wanted.values())
        self.wanted.clear()
        return tapped
