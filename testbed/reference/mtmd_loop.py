"""llama.cpp's own evaluation of a prompt with images on the whole model, in a separate process, as a baseline.

mtmd tokenizes the prompt, encodes the images and feeds the model, as in `llama-mtmd-cli`. Decoding is greedy.
"""

import base64
import ctypes as C
import io
import json
import os
import sys
import time
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
from PIL import Image

from dsd_engine.llama_cpp.native.layouts import Batch
from dsd_engine.llama_cpp.native.library import find, open_library
from dsd_engine.llama_cpp.worker.error_log import on_log
from dsd_engine.llama_cpp.worker.mtmd import BOOL, I32, InputText, P, open_mtmd
from testbed.processes import JsonProcess

MARKER = "<__media__>"
"""The placeholder for an image in a prompt's text."""
POSITIONS, BATCH = 4096, 512


@dataclass(frozen=True, slots=True)
class Evaluation:
    tokens: list[int]
    margins: list[float]
    """The lead of each token over the runner-up, in nats."""
    log_probs: list[float]
    seconds_to_first_token: float


class MtmdLoop(JsonProcess):
    """An async context manager for the baseline process. `max_tokens` is llama.cpp's `--image-max-tokens`."""

    def __init__(self, model: object, projector: object, threads: int = 1, max_tokens: int = -1) -> None:
        super().__init__(sys.executable, "-m", __name__, model, projector, threads, max_tokens)

    async def evaluate(self, prompt: str, files: Sequence[bytes], new_tokens: int, forced: Sequence[int] = ()) -> Evaluation:
        """Generate `new_tokens` tokens, past any end token. `forced` continues the text in place of the first choices."""
        request = [prompt, [base64.b64encode(file).decode() for file in files], new_tokens, list(forced)]
        return Evaluation(*await self.ask(request))


class _Model:
    def __init__(self, path: str, projector: str, threads: int, max_tokens: int) -> None:
        library = open_library(find(), on_log)
        calls = self._calls = library.calls
        mtmd = self._mtmd = open_mtmd(library)
        mtmd.mtmd_helper_log_set(on_log, None)
        mtmd.mtmd_helper_eval_chunks.argtypes = P, P, P, I32, I32, I32, BOOL, P
        calls.declare({"llama_get_logits_ith": (C.POINTER(C.c_float), P, I32)})
        model = calls.llama_model_load_from_file(os.fsencode(path), calls.llama_model_default_params())
        self._vocab_size = calls.llama_vocab_n_tokens(calls.llama_model_get_vocab(model))
        params = calls.llama_context_default_params()
        params.n_ctx, params.n_threads, params.n_threads_batch = POSITIONS, threads, threads
        self._context = calls.llama_init_from_model(model, params)
        settings = mtmd.mtmd_context_params_default()
        settings.print_timings = settings.warmup = False
        settings.n_threads, settings.image_max_tokens = threads, max_tokens
        self._projector = mtmd.mtmd_init_from_file(os.fsencode(projector), model, settings)

    def evaluate(self, prompt: str, files: list[str], new_tokens: int, forced: list[int]) -> list[Any]:
        self._calls.llama_memory_seq_rm(self._calls.llama_get_memory(self._context), 0, -1, -1)
        started = time.perf_counter()
        position = self._prefill(prompt.encode(), files)
        seconds = time.perf_counter() - started
        tokens, margins, log_probs = [], [], []
        for step in range(new_tokens):
            logits = np.ctypeslib.as_array(self._calls.llama_get_logits_ith(self._context, -1), (self._vocab_size,))
            second, best = np.argsort(logits)[-2:].tolist()
            tokens.append(best)
            margins.append(float(logits[best] - logits[second]))
            following = forced[step] if step < len(forced) else best
            log_probs.append(float(logits[following] - np.logaddexp.reduce(logits.astype(np.float64))))
            row = np.array([following, position + step], np.int32)
            assert self._calls.llama_decode(self._context, Batch(1, row.ctypes.data, None, row.ctypes.data + 4)) == 0
        return [tokens, margins, log_probs, seconds]

    def _prefill(self, prompt: bytes, files: list[str]) -> int:
        """Evaluate the prompt, and return the position of the next token."""
        mtmd, position = self._mtmd, I32()
        images = [Image.open(io.BytesIO(base64.b64decode(file))).convert("RGB") for file in files]
        bitmaps = (P * len(images))(*(mtmd.mtmd_bitmap_init(*image.size, image.tobytes()) for image in images))
        chunks, text = mtmd.mtmd_input_chunks_init(), InputText(prompt, len(prompt), True, True)
        assert mtmd.mtmd_tokenize(self._projector, chunks, C.byref(text), bitmaps, len(images)) == 0
        assert mtmd.mtmd_helper_eval_chunks(self._projector, self._context, chunks, 0, 0, BATCH, True, C.byref(position)) == 0
        mtmd.mtmd_input_chunks_free(chunks)
        for bitmap in bitmaps:
            mtmd.mtmd_bitmap_free(bitmap)
        return position.value


def main() -> None:
    model = _Model(sys.argv[1], sys.argv[2], int(sys.argv[3]), int(sys.argv[4]))
    for line in sys.stdin:
        print(json.dumps(model.evaluate(*json.loads(line))), flush=True)


if __name__ == "__main__":
    main()
