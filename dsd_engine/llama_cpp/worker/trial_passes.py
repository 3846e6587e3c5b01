"""The self-tests that a worker runs on its span while the KV cache is still empty."""

from collections.abc import Callable
from itertools import pairwise
from typing import Any

import numpy as np
from numpy.typing import NDArray

from dsd_core.errors import UsageError
from dsd_engine.llama_cpp.ipc.pass_plan import pack_plan
from dsd_engine.llama_cpp.worker.batch import PassPlan
from dsd_engine.llama_cpp.worker.kv_cache import KvCache
from dsd_engine.model.output_error import relative_error

Array = NDArray[Any]

SEQUENCE = 0
ROWS = 9


class TrialPasses:
    """Runs passes of made-up inputs in one sequence, and leaves it empty."""

    def __init__(self, decode: Callable[[PassPlan, Array], Array], cache: KvCache, input_width: int | None) -> None:
        """`decode` returns a pass's output [rows, width]. `input_width` is that of a hidden state, or None for tokens."""
        self._decode = decode
        self._cache = cache
        self._inputs: Array = np.arange(ROWS, dtype=np.int32)
        if input_width is not None:
            self._inputs = np.random.default_rng(0).standard_normal((ROWS, input_width), np.float32)

    def check_invariance(self) -> None:
        """Test batch invariance on this machine, since kernels differ by CPU and build. Raises UsageError if it fails."""
        if self._output_of(0, ROWS).tobytes() != self._output_of(0, 2, 5, 6, ROWS).tobytes():
            raise UsageError("llama.cpp is not batch-invariant for this model on this processor", "leave --deterministic out")

    def graph_keys_error(self, use_keys: Callable[[], None]) -> float:
        """Call `use_keys`, and return by how much that changes the output of two shapes that take turns."""
        first, second = (0, 1), (1, 3)
        expected = [self._output_of(*first), self._output_of(*second)]
        use_keys()
        # CUDA captures a graph at its second run. That has other inputs, so that a stale replay is noticed.
        for cuts in (first, second, (3, 4), (4, 6)):
            self._output_of(*cuts)
        replayed = [self._output_of(*first), self._output_of(*second)]
        return relative_error(np.concatenate(replayed), np.concatenate(expected))

    def _output_of(self, *cuts: int) -> Array:
        """Return the output [rows, width] of a sequence whose passes have the inputs between these indices."""
        outputs = []
        for start, stop in pairwise(cuts):
            positions = range(start - cuts[0], stop - cuts[0])
            plan = PassPlan(pack_plan([], positions, [[SEQUENCE]] * len(positions), [True] * len(positions)))
            outputs.append(self._decode(plan, self._inputs[start:stop]).copy())
        self._cache.remove(SEQUENCE, 0)
        return np.concatenate(outputs)
