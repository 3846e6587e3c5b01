"""The worker's side of an embedding or reranking model.

    encoder load      path, name: loads the whole model on the CPU
    encoder tokenize  texts, query, limit, max_text_tokens -> the tokens int32 [rows] of all inputs, and their lengths int32
                      [inputs, 3]: of the input, of its part with the first token type, and before its truncation
    encoder compute   the tokens and the first two lengths -> float32 [inputs, width], or a reranker's logits [inputs, 1]

The chat model always goes first. This process takes no GPU memory, maps its weights so that the system can reclaim them,
allocates only what is free, and is the first that Linux ends when memory runs out.
"""

import ctypes as C
import time
from contextlib import nullcontext, suppress
from functools import cached_property
from itertools import chain
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from dsd_core.errors import OutOfCapacity
from dsd_core.sizes import format_bytes
from dsd_engine.llama_cpp.ipc.encoder import CONTEXT_ROWS, MAX_SEQUENCES
from dsd_engine.llama_cpp.ipc.messages import Message, RequestHandler
from dsd_engine.llama_cpp.ipc.pass_plan import pack_plan
from dsd_engine.llama_cpp.native.library import I32, Library, P
from dsd_engine.llama_cpp.source import find_files
from dsd_engine.llama_cpp.worker.batch import PassPlan, memory_at
from dsd_engine.llama_cpp.worker.cpu_turns import CpuTurns, queue_directory
from dsd_engine.llama_cpp.worker.embeddings import blas
from dsd_engine.llama_cpp.worker.embeddings.inputs import input_builder
from dsd_engine.llama_cpp.worker.embeddings.token_types import TokenTypes
from dsd_engine.llama_cpp.worker.error_log import collect_errors, load_failure
from dsd_engine.model.cpu_cores import default_threads, fixed_threads, usable_cores
from dsd_engine.model.host_memory import usable_bytes
from dsd_engine.weights.gguf.conversion.numbers import F16
from dsd_engine.weights.gguf.embedding_file import EmbeddingShape
from dsd_engine.weights.gguf.weights import Weights

ACTIVATION_WIDTHS = 24
"""A bound on a row's buffers in a pass, in multiples of the model's width in float32."""
MASK_BYTES = 6
"""Each pair of a row and a position has a mask value in float32, and one in float16."""
OOM_SCORE = Path("/proc/self/oom_score_adj")

_SIGNATURES: dict[str, tuple[Any, ...]] = {
    "llama_get_embeddings_seq": (P, P, I32),
    "llama_memory_clear": (None, P, C.c_bool),
}


class EncoderServer:
    """A loaded embedding or reranking model, with a context that grows to its longest input."""

    def __init__(self, library: Library, path: Path, name: str) -> None:
        """Load the model. Raises OutOfCapacity, InvalidWeights or UnsupportedModel."""
        with suppress(OSError):
            OOM_SCORE.write_text("1000")
        self._calls, self._name = library.calls, name
        self._calls.declare(_SIGNATURES)
        weights = Weights.of(find_files(str(path))[0])
        shape = self._shape = EmbeddingShape.of(weights, name)
        self._require_memory(sum(file.size for file in weights.files) + self._context_bytes(CONTEXT_ROWS), "to load")
        self._model = self._load(path)
        self._inputs = input_builder(library, self._model, weights.header, has_pairs=shape.is_reranker)
        self._token_types = TokenTypes.of(weights, name) if self._inputs.template.second_type else None
        self._threads = fixed_threads() or default_threads()
        self._turns = CpuTurns(queue_directory(), usable_cores())
        self._context: int | None = None
        self._rows = 0
        self._blas: blas.Blas | None = None
        # A causal model may have billions of weights, so the speed test would take many seconds.
        if not shape.is_causal and any(tensor.type == F16 for tensor in weights.tensors.values()):
            with suppress(AttributeError):
                self._blas = blas.Blas(self._calls)

    def answers(self) -> dict[str, RequestHandler]:
        return {"encoder tokenize": self._tokenize, "encoder compute": self._compute}

    def _tokenize(self, request: Message) -> Message:
        inputs, first_lengths, full_lengths = zip(*self._inputs.build(**request.fields), strict=True)
        lengths = np.array([list(map(len, inputs)), first_lengths, full_lengths], np.int32).T
        return Message("tokens", {}, [np.array(list(chain(*inputs)), np.int32), lengths])

    def _compute(self, request: Message) -> Message:
        tokens, (lengths, first_lengths) = request.arrays[0], request.arrays[1].T
        if len(tokens) > self._rows:
            self._open_context(max(CONTEXT_ROWS, 1 << (len(tokens) - 1).bit_length()))
        self._run_pass(tokens, lengths, first_lengths, uses_blas=len(tokens) >= blas.MIN_ROWS and self._is_blas_faster)
        return Message("computed", {}, [np.stack([self._output(sequence) for sequence in range(len(lengths))])])

    @cached_property
    def _is_blas_faster(self) -> bool:
        """Time a pass both ways, in turns. With many threads, or on a CPU that computes in F16, llama.cpp's kernels may win."""
        if self._blas is None or not self._blas.is_applicable:
            return False
        lengths = np.full(MAX_SEQUENCES, blas.TEST_ROWS // MAX_SEQUENCES, np.int32)
        tokens = np.zeros(blas.TEST_ROWS, np.int32)
        seconds = [self._run_pass(tokens, lengths, lengths, uses_blas=choice) for choice in (True, False, True, False, True)]
        return min(seconds[::2]) < blas.TEST_MARGIN * min(seconds[1::2])

    def _run_pass(
        self, tokens: NDArray[np.int32], lengths: NDArray[np.int32], first_lengths: NDArray[np.int32], *, uses_blas: bool
    ) -> float:
        """Compute the inputs, and return the seconds that this took."""
        decode = self._blas.decode if self._blas and uses_blas else self._calls.llama_decode
        sequences = np.repeat(np.arange(len(lengths)), lengths)
        positions = np.concatenate([np.arange(length) for length in lengths])
        plan = PassPlan(pack_plan((), positions.tolist(), sequences[:, None].tolist(), [True] * len(tokens)))
        rows = self._token_types.embed(tokens, positions >= first_lengths[sequences]) if self._token_types else tokens
        if memory := self._calls.llama_get_memory(self._context):
            self._calls.llama_memory_clear(memory, False)
        with collect_errors() as errors, self._turns.turn(self._threads):
            started = time.perf_counter()
            if decode(self._context, plan.batch(rows)):
                raise load_failure(f"compute with {self._name}", errors)
            return time.perf_counter() - started

    def _output(self, sequence: int) -> NDArray[np.float32]:
        width = 1 if self._shape.is_reranker else self._shape.width
        return np.frombuffer(memory_at(self._calls.llama_get_embeddings_seq(self._context, sequence), 4 * width), np.float32)

    def _load(self, path: Path) -> int:
        params, no_gpus = self._calls.llama_model_default_params(), (P * 1)()
        params.devices, params.n_gpu_layers = C.addressof(no_gpus), 0
        with collect_errors() as errors:
            model: int | None = self._calls.llama_model_load_from_file(bytes(path), params)
        if not model:
            raise load_failure(f"load {self._name}", errors)
        return model

    def _open_context(self, rows: int) -> None:
        if self._context is not None:
            self._calls.llama_free(self._context)
            self._context, self._rows = None, 0
        self._require_memory(self._context_bytes(rows), f"for an input of up to {rows} tokens")
        params = self._calls.llama_context_default_params()
        params.n_ctx, params.n_batch, params.n_ubatch = rows, rows, self._pass_rows(rows)
        params.n_seq_max, params.kv_unified, params.op_offload = MAX_SEQUENCES, True, False
        params.embeddings, params.pooling_type = True, self._shape.pooling
        params.n_threads = params.n_threads_batch = self._threads
        with collect_errors() as errors, self._blas.attaching() if self._blas else nullcontext():
            self._context = self._calls.llama_init_from_model(self._model, params)
        if self._context is None:
            raise load_failure(f"create a context of {rows} tokens for {self._name}", errors)
        self._rows = rows

    def _pass_rows(self, rows: int) -> int:
        return CONTEXT_ROWS if self._shape.reads_in_chunks else rows

    def _context_bytes(self, rows: int) -> int:
        shape = self._shape
        kv_cache = 4 * shape.width * shape.layers * rows if shape.is_causal else 0
        return kv_cache + self._pass_rows(rows) * (4 * ACTIVATION_WIDTHS * shape.width + MASK_BYTES * rows)

    def _require_memory(self, nbytes: int, purpose: str) -> None:
        if (free := usable_bytes()) is not None and nbytes > free:
            need = f"{self._name} needs {format_bytes(nbytes)} {purpose}, and {format_bytes(free)} are free"
            raise OutOfCapacity(need, "close other programs, or use a smaller model or shorter inputs")
