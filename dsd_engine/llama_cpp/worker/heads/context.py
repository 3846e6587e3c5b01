"""The worker side of a draft head: a second llama.cpp context, with one sequence for each session (`cells.py`)."""

import ctypes as C
import math
from collections.abc import Callable, Hashable, Sequence
from copy import deepcopy
from functools import partial
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from dsd_core.errors import UnsupportedModel
from dsd_core.speculation.drafting.vocabulary_ranges import TokenRange
from dsd_core.speculation.frames import MAX_HEAD_DEPTH
from dsd_engine.llama_cpp.ipc.draft_head import HeadLogits
from dsd_engine.llama_cpp.ipc.requests import LoadWeights
from dsd_engine.llama_cpp.native.layouts import Batch, set_yarn
from dsd_engine.llama_cpp.native.library import Library, setup_advice
from dsd_engine.llama_cpp.worker.batch import memory_at
from dsd_engine.llama_cpp.worker.fused_ops import create_context
from dsd_engine.llama_cpp.worker.graph_runner import GraphRunner
from dsd_engine.llama_cpp.worker.heads.batch import HeadBatch, PassRows, Run
from dsd_engine.llama_cpp.worker.heads.catch_up import CatchUpPasses
from dsd_engine.llama_cpp.worker.heads.cells import SCRATCH, HeadCells
from dsd_engine.llama_cpp.worker.heads.trimmed_logits import TrimmedPass, token_ids
from dsd_engine.llama_cpp.worker.kv_cache import KvCache
from dsd_engine.model.thread_tuner import pass_shape
from dsd_engine.weights.gguf.head_block import Block

Array = NDArray[Any]
ForwardPass = Callable[[Hashable, Callable[[], Any]], Any]
"""Runs a pass of some shape on the worker's cores, and returns its result."""

SET_STATES, GET_STATES = "llama_set_embeddings_nextn", "llama_get_embeddings_nextn"
MTP_CONTEXT = 1
"""The llama_context_type that runs a model's MTP layer instead of its decoder layers."""
DRAFT_CELLS = 256
"""Cells beyond the size of the target's KV cache, for draft steps."""


class HeadRows(NamedTuple):
    """A session's rows in a pass. They replace its cells from the position `start` on."""

    session: int
    start: int
    tokens: list[int]
    states: Array
    """The target's tapped states [rows, taps * width], or for a draft the head's own [1, width]."""
    is_draft: bool = False


class HeadOutput(NamedTuple):
    logits: list[HeadLogits]
    """The logits after the last row, or for each position of a block. There are none unless the pass has drafted."""
    state: Array | None = None
    """The head's own state [1, width], from which its next step continues."""


def require_head_support(library: Library) -> None:
    """Declare the functions that heads need. Raises UnsupportedModel if the library lacks one."""
    signatures = {
        SET_STATES: (None, C.c_void_p, C.c_bool, C.c_bool),
        GET_STATES: (C.c_void_p, C.c_void_p),
        "llama_model_n_embd_out": (C.c_int32, C.c_void_p),
        "llama_model_meta_val_str": (C.c_int32, C.c_void_p, C.c_char_p, C.c_void_p, C.c_size_t),
        "llama_encode": (C.c_int32, C.c_void_p, Batch),
    }
    try:
        library.calls.declare(signatures)
    except AttributeError:
        raise UnsupportedModel("this build of llama.cpp does not export the calls for draft heads", setup_advice()) from None


class HeadContext:
    """A head's context and its sessions. The context refers to the target's, so it is closed and opened with that."""

    def __init__(self, library: Library, model: int, request: LoadWeights, forward_pass: ForwardPass) -> None:
        require_head_support(library)
        self._forward_pass = forward_pass
        self.max_rows = request.head_rows
        self._batch = HeadBatch(self.max_rows)
        self._calls = library.calls
        self._model = model
        self._is_mtp = request.head == request.path
        self._taps_last_layer = request.taps_last_layer
        self._yarn = request.yarn
        self._width: int = self._calls.llama_model_n_embd_out(model)
        self._vocabulary: int = self._calls.llama_vocab_n_tokens(self._calls.llama_model_get_vocab(model))
        self.cells = HeadCells(_window(self._calls, model), is_bounded=bool(request.head_cells))
        self._fixed_cells = request.head_cells
        self._context: int | None = None
        self._runner = GraphRunner(self._calls)
        TrimmedPass.declare(self._calls)

    @property
    def is_open(self) -> bool:
        return self._context is not None

    def open(self, target: int, cells: int, threads: int) -> None:
        """Create the context beside the target's, which has `cells` cells. Without memory for it, nothing is drafted."""
        self._target, self._target_cells, self._threads = target, cells, threads
        params = self._calls.llama_context_default_params()
        params.n_ctx = self._fixed_cells or cells + DRAFT_CELLS
        params.n_seq_max, params.kv_unified = self.cells.num_sequences, True
        params.n_batch = params.n_ubatch = max(self.max_rows, params.n_seq_max)
        params.n_threads = params.n_threads_batch = threads
        params.ctx_other = target
        if self._is_mtp:
            params.ctx_type = MTP_CONTEXT
            params.n_outputs_max = params.n_seq_max
            set_yarn(params, self._yarn)  # An MTP layer is one of the model's.
        if self._taps_last_layer:  # That layer is otherwise computed only for the rows with logits.
            getattr(self._calls, SET_STATES)(target, True, False)
        self._catch_up = CatchUpPasses(self._calls)
        with self._runner.attaching(self._catch_up.on_backend):
            self._context = create_context(self._calls, self._model, params)
        self._is_causal = True
        if self._context is not None:
            getattr(self._calls, SET_STATES)(self._context, True, True)
            self.cells.attach(KvCache(self._calls, self._context), params.n_ctx)

    def use_graph_keys(self, *, enabled: bool) -> None:
        self._runner.uses_graph_keys = enabled

    def use_threads(self, threads: int) -> None:
        self._threads = threads
        if self._context is not None:
            self._calls.llama_set_n_threads(self._context, threads, threads)

    def close(self) -> None:
        """Swap all sessions out and free the context."""
        self.cells.swap_all_out()
        if self._context is not None:
            self._calls.llama_free(self._context)
            self._context = None

    def final_states(self, rows: int) -> Array:
        """Return the target's final hidden states [rows, width] of its latest pass, which an MTP head reads."""
        return self._states(self._target, rows)

    def decode(
        self, parts: Sequence[HeadRows], block: Block | None, *, drafts: bool, kept: TokenRange | None = None
    ) -> list[HeadOutput | None]:
        """Run the rows of some sessions together, or those of one session with its `block`. None stands for lost cells.

        If it `drafts`, the logits are those of the range `kept`, or of the whole vocabulary.
        """
        if (outputs := self._decode(parts, block, drafts, kept)) is not None:
            return outputs
        # Non-finite cells corrupt other sessions' rows even when masked or freed, so each one tries alone in a new KV cache.
        outputs = []
        for part in parts:
            self._reopen()
            if (alone := self._decode([part], block, drafts, kept)) is None:
                self.cells.free(part.session)
            output = alone[0] if alone else None
            outputs.append(output and output._replace(logits=deepcopy(output.logits)))
        self._reopen()
        return outputs

    def _reopen(self) -> None:
        self.close()
        self.open(self._target, self._target_cells, self._threads)

    def _decode(
        self, parts: Sequence[HeadRows], block: Block | None, drafts: bool, kept: TokenRange | None
    ) -> list[HeadOutput | None] | None:
        """Return the result of `decode`, or None if a value is not finite."""
        placed, rows = self._place(parts, drafts * (block.rows if block else MAX_HEAD_DEPTH - 1))
        outputs: list[HeadOutput | None] = [None] * len(parts)
        if not placed:
            return outputs
        runs = [(sequence, parts[index]) for sequence, index in placed]
        run = partial(self._step, runs, drafts, kept) if block is None else partial(self._block, block, *runs[0], drafts)
        if (found := self._forward_pass(("head", pass_shape(rows, drafts * len(runs)), kept), run)) is None:
            return None
        if not drafts:
            self._calls.llama_synchronize(self._context)  # or the target's next pass would be charged this one's time
        for (_, index), output in zip(placed, found, strict=True):
            outputs[index] = output
        return outputs

    def _place(self, parts: Sequence[HeadRows], draft_cells: int) -> tuple[list[tuple[int, int]], int]:
        """Give each part its cells. Return the ascending sequences of those that fit, each with its index, and their rows."""
        for part in parts:
            if self._context is None:
                self.cells.free(part.session)
            elif not part.is_draft or self.cells.sequence_of(part.session) is None:  # A first step reserves for the later ones.
                self.cells.swap_in(part.session, part.start, len(part.tokens) + draft_cells)
        placed, rows = [], 0
        for index, part in enumerate(parts):  # One may have lost its cells to another.
            if (sequence := self.cells.sequence_of(part.session)) is not None:
                placed.append((sequence, index))
                rows += len(part.tokens)
        return sorted(placed), rows

    def _step(self, parts: Sequence[tuple[int, HeadRows]], drafts: bool, kept: TokenRange | None) -> list[HeadOutput] | None:
        """Decode the rows of an MTP or EAGLE-3 head, by their sequences. Return None if a state is not finite."""
        # The rows that draft get a pass of their own: asked for the last row of several, some graphs answer for the first.
        silent, drafting = PassRows(), PassRows()
        for sequence, part in parts:
            states = part.states if part.is_draft or self._is_mtp else self._fuse(part.states)
            if count := len(part.tokens) - drafts:
                if len(silent.tokens) + count > self.max_rows:
                    self._run(*silent.joined(), outputs=False)
                    silent = PassRows()
                silent.add(sequence, part.start, part.tokens[:count], states[:count])
            if drafts:
                drafting.add(sequence, part.start + count, part.tokens[count:], states[count:])
        if silent.tokens:
            self._run(*silent.joined(), outputs=False)
        if not drafts:
            return [HeadOutput([])] * len(parts)

        trimmed = kept and TrimmedPass(self._calls, kept, len(parts))
        self._run(*drafting.joined(), outputs=True, trimmed=trimmed)
        states, buffer = self._states(self._context, len(parts)), self._logits(len(parts))
        if not math.isfinite(states.item(states.argmax())):  # argmax finds a NaN too
            return None
        rows, ids = (trimmed.unpack(buffer), token_ids(kept)) if trimmed and trimmed.is_trimmed else (buffer, None)
        return [HeadOutput([HeadLogits(row, ids)], states[at : at + 1]) for at, row in enumerate(rows)]

    def _block(self, block: Block, sequence: int, part: HeadRows, drafts: bool) -> list[HeadOutput] | None:
        """Write tapped states into the KV cache, and compute a block if it `drafts`. Return None if that is not finite."""
        if self._is_causal != block.is_causal:
            self._is_causal = block.is_causal
            self._calls.llama_set_causal_attn(self._context, block.is_causal)
        self._run([(sequence, part.start, len(part.tokens))], (), part.states, outputs=False)
        if not drafts:
            return [HeadOutput([])]
        masked = [part.tokens[-1], *[block.mask_token] * (block.rows - 1)]
        self._run([(sequence, part.start + len(part.tokens), block.rows)], masked, None, outputs=True)
        logits = self._logits(block.rows)[block.first_draft :]
        if not math.isfinite(logits.item(logits.argmax())):
            return None
        return [HeadOutput(self._lattice(block) if block.candidates else list(map(HeadLogits, logits)))]

    def _lattice(self, block: Block) -> list[HeadLogits]:
        """Return each position's candidates [n] and their logits [n, n] after each candidate of the position before."""
        count = block.candidates
        return [
            HeadLogits(row[count : count + count * count].reshape(count, count), row[:count].astype(np.int64))
            for row in self._states(self._context, block.rows)[block.first_draft :]
        ]

    def _fuse(self, tapped: Array) -> Array:
        """Return EAGLE-3's input states [rows, width]. Its encoder projects three tapped states to one."""
        batch = self._batch.filled([(SCRATCH, 0, len(tapped))], (), tapped, outputs=True)
        if code := self._calls.llama_encode(self._context, batch):
            raise RuntimeError(f"the draft head's encoder returned {code}")
        return self._states(self._context, len(tapped))

    def _run(
        self, runs: list[Run], tokens: Sequence[int], states: Array | None, *, outputs: bool, trimmed: TrimmedPass | None = None
    ) -> None:
        """Launch the decoder. A failure ends the process."""
        batch = self._batch.filled(runs, tokens, states, outputs=outputs)
        handler = (trimmed.compute if trimmed else None) if outputs else self._catch_up.compute
        if code := self._runner.decode(self._context, batch, handler):
            raise RuntimeError(f"the draft head's pass returned {code}")
        for sequence, start, _ in runs:
            self.cells.pin(sequence, start)

    def _logits(self, rows: int) -> Array:
        return _floats(self._calls.llama_get_logits(self._context), rows, self._vocabulary)

    def _states(self, context: int | None, rows: int) -> Array:
        return _floats(getattr(self._calls, GET_STATES)(context), rows, self._width).copy()


def _window(calls: Any, model: int) -> int:
    """Return a head's sliding window in tokens, or 0. llama.cpp reports none for DeepSeek V4, whose MTP layer does slide."""
    stored = C.create_string_buffer(16)
    calls.llama_model_meta_val_str(model, b"deepseek4.attention.sliding_window", stored, len(stored))
    return int(stored.value or calls.llama_model_n_swa(model))


def _floats(address: int, rows: int, width: int) -> Array:
    """Return a view of a buffer of llama.cpp, valid until the next pass."""
    return np.ndarray((rows, width), np.float32, memory_at(address, 4 * rows * width))
