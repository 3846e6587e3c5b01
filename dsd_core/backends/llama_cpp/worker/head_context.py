"""The worker side of a draft head: a second llama.cpp context, with one sequence for each session (`head_cells.py`).

head support    fails if the library cannot run heads
head decode     session, start, drafts; tokens int32 [rows], tapped states float32 [rows, taps * width].
                Replaces the session's cells from `start` on. Without states, it continues from the head's own last one.
                count, masked: how many logits to return, and whether a last array is a grammar's mask for the first draft
                block: for a head that drafts blocks, the fields of `Block`
                -> ok: False if the session's cells are lost. If `drafts`, the best ids int64 [n] and their logits after
                the last row, or such a pair for each position of the block
head copy       source, session, length: starts a session with the first cells of another
head release    closed: sessions to free; idle: sessions to swap out to host memory
"""

import ctypes as C
from contextlib import nullcontext
from typing import Any

import numpy as np
from numpy.typing import NDArray

from dsd_core.backends.llama_cpp.ipc.messages import Message
from dsd_core.backends.llama_cpp.ipc.requests import LoadWeights
from dsd_core.backends.llama_cpp.native.layouts import Batch, set_yarn
from dsd_core.backends.llama_cpp.native.library import INSTALL, Library
from dsd_core.backends.llama_cpp.worker.batch import memory_at
from dsd_core.backends.llama_cpp.worker.fused_ops import create_context
from dsd_core.backends.llama_cpp.worker.head_cells import SCRATCH, HeadCells
from dsd_core.backends.llama_cpp.worker.kv_cache import KvCache
from dsd_core.decoding.choice.coupling import indices_of_best
from dsd_core.decoding.choice.token_mask import MaskedLogits, TokenMask
from dsd_core.errors import UnsupportedModel
from dsd_core.gguf.head_block import Block

Array = NDArray[Any]

SET_STATES, GET_STATES = "llama_set_embeddings_nextn", "llama_get_embeddings_nextn"
MTP_CONTEXT = 1
"""The llama_context_type that runs a model's MTP layer instead of its decoder layers."""
MAX_HEAD_ROWS = 64
"""Maximum rows per pass. A head's graph may reserve logits for every row."""
DRAFT_CELLS = 256
"""Cells beyond the size of the target's KV cache, for draft steps."""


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
        raise UnsupportedModel("this build of llama.cpp does not export the calls for draft heads", f"run {INSTALL}") from None


class HeadContext:
    """A head's context and its sessions. The context refers to the target's, so it is closed and opened with that."""

    def __init__(self, library: Library, model: int, request: LoadWeights) -> None:
        require_head_support(library)
        self._calls = library.calls
        self._model = model
        self._is_mtp = request.head == request.path
        self._taps_last_layer = request.taps_last_layer
        self._yarn = request.yarn
        self._width: int = self._calls.llama_model_n_embd_out(model)
        self._vocabulary: int = self._calls.llama_vocab_n_tokens(self._calls.llama_model_get_vocab(model))
        self._sessions = HeadCells(_window(self._calls, model))
        self._context: int | None = None

    @property
    def is_open(self) -> bool:
        return self._context is not None

    def open(self, target: int, cells: int, threads: int) -> None:
        """Create the context beside the target's, which has `cells` cells. Without memory for it, nothing is drafted."""
        self._target, self._cells, self._threads = target, cells, threads
        params = self._calls.llama_context_default_params()
        params.n_ctx, params.n_seq_max, params.kv_unified = cells + DRAFT_CELLS, self._sessions.num_sequences, True
        params.n_batch = params.n_ubatch = max(MAX_HEAD_ROWS, params.n_seq_max)
        params.n_threads = params.n_threads_batch = threads
        params.ctx_other = target
        if self._is_mtp:
            params.ctx_type = MTP_CONTEXT
            set_yarn(params, self._yarn)  # An MTP layer is one of the model's.
        if self._taps_last_layer:  # That layer is otherwise computed only for the rows with logits.
            getattr(self._calls, SET_STATES)(target, True, False)
        self._context = create_context(self._calls, self._model, params)
        self._is_causal = True
        if self._context is not None:
            getattr(self._calls, SET_STATES)(self._context, True, True)
            self._sessions.attach(KvCache(self._calls, self._context), params.n_ctx)

    def use_threads(self, threads: int) -> None:
        self._threads = threads
        if self._context is not None:
            self._calls.llama_set_n_threads(self._context, threads, threads)

    def close(self) -> None:
        """Swap all sessions out and free the context."""
        self._sessions.swap_all_out()
        if self._context is not None:
            self._calls.llama_free(self._context)
            self._context = None

    def final_states(self, rows: int) -> Array:
        """Return the target's final hidden states [rows, width] of its latest pass, which an MTP head reads."""
        return self._states(self._target, rows)

    def decode(self, request: Message) -> Message:
        fields = request.fields
        session, start, drafts = fields["session"], fields["start"], fields["drafts"]
        block = Block(**fields["block"]) if fields.get("block") else None
        tokens, *tapped = request.arrays
        mask = tapped.pop() if fields["masked"] else None
        rows = len(tokens) + (block.rows if block and drafts else 0)
        if self._context is None or (sequence := self._sessions.swap_in(session, start, rows)) is None:
            self._sessions.free(session)
            return Message("decoded", {"ok": False})
        if block is None:
            logits = self._step(sequence, start, tokens, self._fuse(tapped[0]) if tapped else self._own_state, drafts=drafts)
        else:
            logits = self._block(sequence, start, int(tokens[-1]), tapped[0], block, drafts=drafts)
        if logits is None:
            self._calls.llama_synchronize(self._context)  # or the target's next pass would be charged this one's time
            return Message("decoded", {"ok": True})
        if np.isfinite(logits.max()):
            if block and block.candidates:
                return Message("decoded", {"ok": True}, self._lattice(block))
            best = (_best(row, fields["count"], None if number else mask) for number, row in enumerate(logits))
            return Message("decoded", {"ok": True}, [array for pair in best for array in pair])
        # Non-finite cells corrupt other sessions' rows even when masked or freed, so rebuild the KV cache without them.
        self._sessions.free(session)
        self.close()
        self.open(self._target, self._cells, self._threads)
        return Message("decoded", {"ok": False})

    def copy(self, request: Message) -> Message:
        self._sessions.copy(request.fields["source"], request.fields["session"], request.fields["length"])
        return Message("done")

    def release(self, request: Message) -> Message:
        for session in request.fields["closed"]:
            self._sessions.free(session)
        for session in request.fields["idle"]:
            self._sessions.swap_out(session)
        return Message("done")

    def _step(self, sequence: int, start: int, tokens: Array, states: Array, *, drafts: bool) -> Array | None:
        """Decode rows of an MTP or EAGLE-3 head. If it `drafts`, return the last one's logits [1, vocabulary]."""
        # The row that drafts gets a pass of its own: asked for the last row of several, some graphs answer for the first.
        if silent := len(tokens) - drafts:
            self._run(sequence, start, tokens[:silent], states[:silent], outputs=False)
        if not drafts:
            return None
        self._run(sequence, start + silent, tokens[silent:], states[silent:], outputs=True)
        self._own_state: Array = self._states(self._context, 1)
        return self._logits(1)

    def _block(self, sequence: int, start: int, anchor: int, tapped: Array, block: Block, *, drafts: bool) -> Array | None:
        """Write tapped states into the KV cache. If it `drafts`, return the logits [drafts, vocabulary] after `anchor`."""
        if self._is_causal != block.is_causal:
            self._is_causal = block.is_causal
            self._calls.llama_set_causal_attn(self._context, block.is_causal)
        self._run(sequence, start, None, tapped, outputs=False)
        if not drafts:
            return None
        tokens = np.array([anchor, *[block.mask_token] * (block.rows - 1)], np.int32)
        self._run(sequence, start + len(tapped), tokens, None, outputs=True)
        return self._logits(block.rows)[block.first_draft :]

    def _lattice(self, block: Block) -> list[Array]:
        """Return each position's candidates [n] and their logits [n, n] after each candidate of the position before."""
        count, arrays = block.candidates, list[Array]()
        for row in self._states(self._context, block.rows)[block.first_draft :]:
            arrays += [row[:count].astype(np.int64), row[count : count + count * count].reshape(count, count)]
        return arrays

    def _fuse(self, tapped: Array) -> Array:
        """Return the head's input states [rows, width]. EAGLE-3's encoder projects three tapped states to one."""
        if self._is_mtp:
            return tapped
        self._run(SCRATCH, 0, None, tapped, outputs=True)
        return self._states(self._context, len(tapped))

    def _run(self, sequence: int, start: int, tokens: Array | None, states: Array | None, *, outputs: bool) -> None:
        """Run the decoder, or for SCRATCH the encoder, on consecutive positions. A failure ends the process."""
        rows, owner = max(len(each) for each in (tokens, states) if each is not None), C.c_int32(sequence)
        columns = (
            tokens,
            states,
            np.outer(np.array([1, 1, 1, 0], np.int32), np.arange(start, start + rows, dtype=np.int32)),  # M-RoPE reads all four
            np.ones(rows, np.int32),
            np.full(rows, C.addressof(owner), np.uintp),
            np.full(rows, outputs, np.int8),
        )
        batch = Batch(rows, *(None if column is None else column.ctypes.data for column in columns))
        run = self._calls.llama_encode if sequence == SCRATCH else self._calls.llama_decode
        if code := run(self._context, batch):
            raise RuntimeError(f"the draft head's pass returned {code}")
        if sequence != SCRATCH:
            self._sessions.pin(sequence, start)

    def _logits(self, rows: int) -> Array:
        return _floats(self._calls.llama_get_logits(self._context), rows * self._vocabulary).reshape(rows, -1)

    def _states(self, context: int | None, rows: int) -> Array:
        return _floats(getattr(self._calls, GET_STATES)(context), rows * self._width).reshape(rows, -1).copy()


def _window(calls: Any, model: int) -> int:
    """Return a head's sliding window in tokens, or 0. llama.cpp reports none for DeepSeek V4, whose MTP layer does slide."""
    stored = C.create_string_buffer(16)
    calls.llama_model_meta_val_str(model, b"deepseek4.attention.sliding_window", stored, len(stored))
    return int(stored.value or calls.llama_model_n_swa(model))


def _best(logits: Array, count: int, mask: TokenMask | None) -> list[Array]:
    """Return the ascending ids of the best finite logits that `mask` allows, and those logits."""
    with nullcontext((logits, None)) if mask is None else MaskedLogits(logits, mask) as (masked, allowed):
        best = indices_of_best(masked, count) if allowed is None else allowed[indices_of_best(masked[allowed], count)]
        tokens = np.sort(best[masked[best] > -np.inf])
    return [tokens, logits[tokens]]


def _floats(address: int, count: int) -> Array:
    """Return a view of a buffer of llama.cpp, valid until the next pass."""
    return np.frombuffer(memory_at(address, 4 * count), np.float32)
