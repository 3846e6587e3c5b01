"""A contiguous span of model layers on PyTorch, loaded once and shared by many sessions.

A span is transformers' model without its other layers (see decoder.py), so its inputs and outputs equal the full model's hidden
states at the same layers. A token's row depends only on its ancestors. A tree can therefore be split into frames in any way,
and any pipeline of spans gives the full model's logits.
"""

import logging
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
from functools import cache

import numpy as np
import torch
from numpy.typing import NDArray

from dsd_core.errors import InvalidSpan, OutOfCapacity, PeerLost, PromptTooLong, ProtocolError, UnsupportedModel
from dsd_core.wire.hidden import DType
from dsd_engine.model.cpu_cores import default_threads, fixed_threads
from dsd_engine.model.host_memory import available_bytes
from dsd_engine.model.interface import Output, SessionKvCache, TreeRows
from dsd_engine.model.thread_tuner import PassThreads, pass_shape
from dsd_engine.pytorch import tensors
from dsd_engine.pytorch.archive import TorchArchive
from dsd_engine.pytorch.attention import TreeMask
from dsd_engine.pytorch.checkpoint import Progress
from dsd_engine.pytorch.decoder import Decoder, load_decoder
from dsd_engine.pytorch.device_errors import device_errors, is_out_of_memory
from dsd_engine.pytorch.devices import DTYPE_NAMES, choose, choose_device, choose_dtype
from dsd_engine.pytorch.families import fixed_positions, is_splittable, kv_shape
from dsd_engine.pytorch.kv_cache import KvLayout, KvStore
from dsd_engine.pytorch.stored_model import StoredModel

__all__ = ["DTYPE_NAMES", "KvStore", "Progress", "Span", "SpanInput", "choose_device", "choose_dtype"]

log = logging.getLogger(__name__)

MIN_BYTES_PER_CORE = 8 << 20
"""Minimum bytes of weights per CPU thread. With less, synchronisation costs more than it saves: on some kernels, waking a
second thread makes a frame take 13.5 ms instead of 3 ms.
"""


@dataclass(frozen=True, slots=True)
class SpanInput:
    """One session's input to a span, with one row per tree token. Ancestors must be in the same input or an earlier one."""

    kv: KvStore
    slots: NDArray[np.int64]
    """The distinct KV slot of each row, shape [rows]. Consecutive ascending slots are fastest."""
    positions: NDArray[np.int64]
    """Depth of each row in the token tree, which is its RoPE position; shape [rows]."""
    visible: NDArray[np.bool_]
    """Mask [rows, used] of the KV slots that each row attends to, including its own. `used` is the highest used slot + 1."""
    slot_positions: NDArray[np.int64]
    """Position of the token in each KV slot, shape [used]. Entries of free slots are arbitrary."""
    tokens: NDArray[np.int64] | None
    """Input token ids, shape [rows]; None except for the first span."""
    hidden: torch.Tensor | None
    """Input hidden states [rows, hidden_size], in any dtype and on any device; None for the first span."""
    asked: Sequence[int] | None = None
    """Indices of the rows that need logits, or None for all. In the last span, the output of other rows is undefined."""

    @classmethod
    def of(cls, rows: TreeRows) -> "SpanInput":
        """Build a span's input: release the KV slots of freed tree tokens, then allocate slots for the new rows."""
        kv = _store(rows.kv_cache)
        kv.tree.free(rows.freed)
        taken = kv.tree.take(rows.ids, rows.parents, rows.positions)
        tokens, hidden = (rows.tokens, None) if rows.hidden is None else (None, tensors.unpack(rows.hidden))
        return cls(kv, taken.slots, rows.positions, taken.visible, taken.slot_positions, tokens, hidden, rows.asked)

    def part(self, start: int, stop: int) -> "SpanInput":
        """Return some consecutive rows. Parents come first, so consecutive parts give the same output as the whole."""
        rows = slice(start, stop)
        return replace(
            self,
            slots=self.slots[rows],
            positions=self.positions[rows],
            visible=self.visible[rows],
            tokens=None if self.tokens is None else self.tokens[rows],
            hidden=None if self.hidden is None else self.hidden[rows],
            asked=None if self.asked is None else [row - start for row in self.asked if start <= row < stop],
        )


class Span:
    """A range of model layers loaded in PyTorch. Not thread-safe: one thread calls `forward` and `logits`."""

    failure: PeerLost | None = None
    """The error with which the device has failed for good. CUDA works again only in a new process."""
    wire_dtype: torch.dtype | None = None
    """The dtype of the hidden states that the span sends, if its pipeline's is not the one that it computes in."""
    _pass_threads: PassThreads | None = None

    def __init__(self, source: StoredModel, layers: range, decoder: Decoder, dtype: torch.dtype, device: torch.device) -> None:
        """Wrap a loaded decoder. Callers create spans with `load`."""
        self.layers = layers
        self.starts = layers.start == 0
        self.ends = layers.stop == source.num_layers
        self.hidden_size = source.hidden_size
        self.vocab_size = source.vocab_size
        self.dtype = dtype
        self.device = device
        self.weight_bytes = decoder.weight_bytes
        self._config = source.config
        self._decoder = decoder
        self._kv_layout = kv_layout(source, layers, dtype)
        self._fixed_positions = fixed_positions(source.config)
        if device.type == "cpu" and fixed_threads() is None:
            self._pass_threads = PassThreads(_max_threads(), adapts=True)

    @classmethod
    def load(
        cls,
        source: StoredModel,
        layers: range,
        *,
        device: str = "auto",
        dtype: str = "auto",
        progress: Progress | None = None,
    ) -> "Span":
        """Download and load only the weights that `layers` need. `progress` receives the loaded and total bytes.

        Raises InvalidSpan, InvalidWeights, UnsupportedModel, OutOfCapacity (before reading), or UsageError for an unavailable
        device or dtype.
        """
        _require_layers(source, layers)
        chosen_device, chosen_dtype = choose(source, device, dtype)
        with device_errors(chosen_device):
            decoder = load_decoder(source, layers, chosen_dtype, chosen_device, progress)
        return cls(source, layers, decoder, chosen_dtype, chosen_device)

    def use_few_cores(self) -> None:
        """Limit PyTorch's thread count to what the span's weights can keep busy. Extra threads would only spin."""
        torch.set_num_threads(max(1, min(torch.get_num_threads(), self.weight_bytes // MIN_BYTES_PER_CORE)))
        if self._pass_threads:
            self._pass_threads = PassThreads(min(_max_threads(), torch.get_num_threads()), adapts=True)

    @property
    def states(self) -> DType:
        """The wire dtype of the span's hidden states."""
        return tensors.wire_dtype(self.wire_dtype or self.dtype)

    @property
    def compute_dtype(self) -> DType:
        return tensors.wire_dtype(self.dtype)

    def kv_bytes(self, slots: int) -> int:
        """Return the size in bytes of a KV cache for `slots` tree tokens."""
        return self._kv_layout.nbytes(slots)

    def free_bytes(self) -> int | None:
        """Return the bytes of memory available on the span's device, or None if unknown."""
        return available_bytes(self.device)

    def reserve(self, slots: int) -> KvStore:
        """Allocate one session's KV cache for `slots` tree tokens. Raises OutOfCapacity if it does not fit."""
        with self._guard():
            return KvStore(self._kv_layout, slots, self.device)

    def grow(self, kv_cache: SessionKvCache, tokens: int) -> None:
        """Grow a KV cache to a total of `tokens` tree tokens. Raises OutOfCapacity if it does not fit."""
        with self._guard():
            _store(kv_cache).grow(tokens)

    def keep(self, kv_cache: SessionKvCache, line: Sequence[int]) -> None:
        """Reduce a KV cache to the prefix `line`. It stays in place at full capacity, as it slows no other session."""
        _store(kv_cache).tree.keep(line)

    def resume(self, kv_cache: SessionKvCache, kept: int, tokens: int) -> None:
        """Reuse the first `kept` tokens of a cached prefix. Nothing is copied unless its capacity differs from `tokens`."""
        store = _store(kv_cache)
        with self._guard():
            if tokens > store.capacity:
                store.grow(tokens)
            store.tree.keep(range(1, kept + 1))
            if tokens < store.capacity:
                store.shrink(kept, max(kept, tokens))

    def copy(self, kv_cache: SessionKvCache, line: Sequence[int], tokens: int) -> KvStore:
        store = self.reserve(tokens)
        with self._guard():
            store.copy_from(_store(kv_cache), line)
        return store

    def open_archive(self) -> TorchArchive:
        return TorchArchive(self._kv_layout, self.reserve, self._guard)

    def compute(self, batch: Sequence[TreeRows]) -> Iterator[Sequence[Output | Exception]]:
        """Compute the sessions of a batch sequentially, yielding each result as soon as it is ready."""
        for rows in batch:
            try:
                with self._guard():
                    output = self._compute_tuned(rows)
                yield [output]
            except Exception as error:  # any error fails only this session
                yield [error]

    @contextmanager
    def _guard(self) -> Iterator[None]:
        """Translate the device's errors, and record one as the span's `failure` if it outlasts the request."""
        if self.failure is not None:
            raise PeerLost(*self.failure.args)
        try:
            with device_errors(self.device):
                yield
        except PeerLost as error:
            if not self._still_works():
                self.failure = error
            raise

    def _still_works(self) -> bool:
        """Return whether a pass of one harmless row succeeds, so that no single request can take a node out of service."""
        zero = np.zeros(1, np.int64)
        tokens, hidden = (zero, None) if self.starts else (None, torch.zeros(1, self.hidden_size))
        try:
            kv = KvStore(self._kv_layout, 1, self.device)
            self._host_output(SpanInput(kv, zero, zero, np.ones((1, 1), np.bool_), zero, tokens, hidden, [0]))
        except OutOfCapacity:
            return True
        except RuntimeError as error:
            return is_out_of_memory(error)
        return True

    def _compute_tuned(self, rows: TreeRows) -> Output:
        if self._pass_threads is None:
            return self._compute_one(rows)
        shape = pass_shape(len(rows.ids), len(rows.asked or ()))
        threads = self._pass_threads.choose(shape)
        if threads != torch.get_num_threads():  # Setting it clears oneDNN's caches.
            torch.set_num_threads(threads)
        started = time.perf_counter()
        output = self._compute_one(rows)
        self._pass_threads.record(shape, started)
        return output

    def _compute_one(self, rows: TreeRows) -> Output:
        output = self._within_memory(SpanInput.of(rows))
        return Output(None, output.numpy()) if self.ends else Output(tensors.pack(output), None)

    def _within_memory(self, rows: SpanInput) -> torch.Tensor:
        """Return `_host_output`, computing each half of the rows by itself if the device runs out of memory."""
        count = len(rows.slots)
        try:
            return self._host_output(rows)
        except (RuntimeError, MemoryError) as error:
            if count == 1 or not is_out_of_memory(error):
                raise
        # Only now has the traceback let go of the failed pass's activations.
        log.debug("a pass of %d rows ran out of memory, and is halved", count)
        half = count // 2
        joined = torch.cat([self._within_memory(rows.part(0, half)), self._within_memory(rows.part(half, count))])
        return joined[np.argsort(np.argsort(np.array(rows.asked) >= half, kind="stable"))] if self.ends else joined

    def _host_output(self, rows: SpanInput) -> torch.Tensor:
        """Return the hidden states [rows, hidden_size] to send, or the last span's logits [asked, vocab_size], on the CPU."""
        [hidden] = self.forward([rows])
        if not self.ends:
            return hidden.cpu().to(self.wire_dtype or self.dtype)
        if not rows.asked:
            return torch.empty((0, self.vocab_size), dtype=torch.float32)
        asked = list(rows.asked)
        # For a single row, a view is cheaper than a gather.
        return self.logits(hidden[asked] if len(asked) > 1 else hidden[asked[0], None])

    def close(self) -> None:
        """Do nothing, since the weights are freed when the span is garbage-collected."""

    @torch.inference_mode()
    def forward(self, batch: Sequence[SpanInput]) -> list[torch.Tensor]:
        """Return each session's hidden states [rows, hidden_size] after the span's last layer, on the span's device.

        The last span also applies the final norm. Raises ProtocolError for malformed input, PromptTooLong beyond the positions
        that RoPE covers, and UnsupportedModel if activations overflow the dtype. The failing input is not cached.
        """
        # Sessions run sequentially. Batching them would read the weights only once, and the interface allows it.
        return [self._forward_one(rows) for rows in batch]

    @torch.inference_mode()
    def logits(self, hidden: torch.Tensor) -> torch.Tensor:
        """Return float32 logits [rows, vocab_size] on the CPU for hidden states from `forward`. Requires the last span."""
        if self._decoder.head is None:
            raise ValueError(f"layers {self.layers.start}:{self.layers.stop} do not end the model: they have no head")
        logits = self._decoder.head(hidden.to(self.device, self.dtype)).float()
        return _scaled(logits, self._config).cpu()

    def _forward_one(self, rows: SpanInput) -> torch.Tensor:
        self._check(rows)
        if self._decoder.last_mlp is not None:
            self._decoder.last_mlp.ask(rows.asked, of=len(rows.slots))
        output = self._decoder.forward(
            **self._embedding_input(rows),
            position_ids=torch.tensor(rows.positions, device=self.device)[None],
            **{self._decoder.cache_name: rows.kv.writer(rows.slots, len(rows.slot_positions), self.layers.start)},
            use_cache=False,  # stops transformers from creating its own cache
            tree_mask=TreeMask(rows.visible, rows.positions, rows.slot_positions, self.dtype, self.device),
        )
        hidden: torch.Tensor = output.last_hidden_state[0]
        if not _is_finite(hidden):
            rows.kv.erase(rows.slots)
            raise UnsupportedModel(f"values left the range of {self.dtype}", "serve this model with --dtype bf16 or fp32")
        return hidden

    def _embedding_input(self, rows: SpanInput) -> dict[str, torch.Tensor | None]:
        if rows.tokens is not None:
            return {"input_ids": torch.tensor(rows.tokens, device=self.device)[None], "span_input": None}
        assert rows.hidden is not None
        hidden = rows.hidden[None].to(self.device, self.dtype)
        return {"inputs_embeds": hidden, "span_input": hidden}

    def _check(self, rows: SpanInput) -> None:
        """Reject input that could harm other sessions. For example, an out-of-range token id aborts the CUDA context."""
        if self.starts and not _are_tokens(rows.tokens, self.vocab_size):
            raise ProtocolError(f"the first stage takes token ids below {self.vocab_size}")
        if not self.starts and not _are_hidden_states(rows.hidden, (len(rows.slots), self.hidden_size)):
            raise ProtocolError(f"a later stage takes finite hidden states of size {self.hidden_size}")
        if len(rows.slot_positions) > rows.kv.capacity:
            raise OutOfCapacity(f"the session reserved {rows.kv.capacity} slots and uses {len(rows.slot_positions)}")
        if self._fixed_positions is not None and int(rows.positions.max()) >= self._fixed_positions:
            raise PromptTooLong(f"the model serves {self._fixed_positions} positions", "shorten the prompt or the completion")


@cache
def _max_threads() -> int:
    """Return the thread count for an idle machine. It is cached, since the tuner changes the setting that it starts from."""
    return min(torch.get_num_threads(), default_threads())


def _store(kv_cache: SessionKvCache) -> KvStore:
    assert isinstance(kv_cache, KvStore), "the KV cache must belong to this backend"
    return kv_cache


def _require_layers(source: StoredModel, layers: range) -> None:
    if layers.step != 1 or not 0 <= layers.start < layers.stop <= source.num_layers:
        raise InvalidSpan(
            f"{source.name} has the layers 0:{source.num_layers}, not {layers.start}:{layers.stop}", "choose among them"
        )
    if len(layers) < source.num_layers and not is_splittable(source.config):
        raise InvalidSpan(f"PyTorch cannot split {source.name}, whose layers share inputs or a KV cache", "serve all layers")


def kv_layout(source: StoredModel, layers: range, dtype: torch.dtype) -> KvLayout:
    """Return the dimensions and dtype of a KV cache slot for `layers`."""
    return KvLayout(tuple(kv_shape(source.config, layer) for layer in layers), dtype)


def _scaled(logits: torch.Tensor, config: object) -> torch.Tensor:
    """Apply the logit scaling and soft-capping that some model families configure."""
    divisor = getattr(config, "logits_scaling", None)
    cap = getattr(config, "final_logit_softcapping", None)
    if divisor is not None:
        logits = logits / divisor
    return logits if cap is None else torch.tanh(logits / cap) * cap


def _are_tokens(tokens: NDArray[np.int64] | None, vocab_size: int) -> bool:
    return tokens is not None and len(tokens) > 0 and int(tokens.min()) >= 0 and int(tokens.max()) < vocab_size


def _are_hidden_states(hidden: torch.Tensor | None, shape: tuple[int, int]) -> bool:
    return hidden is not None and shape[0] > 0 and hidden.shape == shape and _is_finite(hidden)


def _is_finite(values: torch.Tensor) -> bool:
    """Return whether all values are finite. Any NaN or infinity shows in the sum, which takes one pass instead of two."""
    return bool(values.sum(dtype=torch.float32).isfinite())
