"""llama.cpp's own decode loop over a whole GGUF model, as a program that computes without DSD's worker.

It decodes greedily, with the library that nodes use. Each line of stdin is [prompt, new tokens, sequences] in JSON, and is
answered with the seconds per decode step.
"""

import ctypes as C
import json
import sys
import time
from collections.abc import Sequence
from typing import Any

import numpy as np

from dsd_engine.llama_cpp.native.layouts import Batch
from dsd_engine.llama_cpp.native.library import OnLog, find, open_library

POSITIONS = 4096
_silence = OnLog(lambda level, text, data: None)


class _Model:
    """A whole model in one context."""

    def __init__(self, path: str, threads: int, max_sequences: int) -> None:
        self._max_sequences = max_sequences
        library = open_library(find())
        self._calls: Any = library.calls
        self._calls.llama_log_set(_silence, None)
        model = self._calls.llama_model_load_from_file(path.encode(), self._calls.llama_model_default_params())
        self._vocab_size = self._calls.llama_vocab_n_tokens(self._calls.llama_model_get_vocab(model))
        params = self._calls.llama_context_default_params()
        params.n_ctx, params.n_seq_max, params.kv_unified = POSITIONS, max_sequences, True
        params.n_batch = POSITIONS  # the library cuts a batch into passes itself
        params.n_threads = params.n_threads_batch = threads
        self._context = self._calls.llama_init_from_model(model, params)
        self._memory = self._calls.llama_get_memory(self._context)

    def prefill_seconds(self, prompt: list[int], sequences: int = 1) -> float:
        for sequence in range(self._max_sequences):  # recurrent layers refuse -1 for all
            self._calls.llama_memory_seq_rm(self._memory, sequence, -1, -1)
        started = time.perf_counter()
        for sequence in range(sequences):
            self._decode(prompt, range(len(prompt)), [sequence] * len(prompt), outputs=1)
        return time.perf_counter() - started

    def tpot_seconds(self, prompt: list[int], new_tokens: int, sequences: int) -> float:
        self.prefill_seconds(prompt, sequences)
        tokens, every = [prompt[-1]] * sequences, range(sequences)
        started = time.perf_counter()
        for position in range(len(prompt), len(prompt) + new_tokens):
            scores = self._decode(tokens, [position] * sequences, list(every), outputs=sequences)
            tokens = scores.argmax(axis=1).tolist()
        return (time.perf_counter() - started) / new_tokens

    def _decode(self, tokens: Sequence[int], positions: Sequence[int], sequences: Sequence[int], outputs: int) -> Any:
        """Run one forward pass and return the logits [outputs, vocab] of its last rows."""
        rows = len(tokens)
        columns = [np.array(column, dtype=np.int32) for column in (tokens, positions, [1] * rows, sequences)]
        named = (C.c_void_p * rows)(*(columns[3].ctypes.data + 4 * row for row in range(rows)))
        asked = (np.arange(rows) >= rows - outputs).astype(np.int8)
        places = [column.ctypes.data for column in columns[:3]]
        batch = Batch(rows, places[0], None, places[1], places[2], C.cast(named, C.c_void_p), asked.ctypes.data)
        assert self._calls.llama_decode(self._context, batch) == 0, "the library refused a batch"
        scores = C.cast(self._calls.llama_get_logits(self._context), C.POINTER(C.c_float))
        return np.ctypeslib.as_array(scores, (outputs, self._vocab_size))


def main() -> None:
    model = _Model(sys.argv[1], int(sys.argv[2]), int(sys.argv[3]))
    for line in sys.stdin:
        print(model.tpot_seconds(*json.loads(line)), flush=True)


if __name__ == "__main__":
    main()
