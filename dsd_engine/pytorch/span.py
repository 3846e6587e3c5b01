"""A contiguous span of model layers on PyTorch, loaded once and shared by many sessions.

A span is transformers' model without its other layers (see decoder.py), so its inputs and outputs equal the full model's hidden
states at the same layers. A token's row depends only on its ancestors. A tree can therefore be split into frames in any way,
and any pipeline of spans gives the full model's logits.

One pass serves all sessions of a batch (`batch.py`). On CUDA, a pass of few rows replays a graph (`cuda_graphs.py`).
"""

import logging
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import cache, cached_property
from typing import Any, TypeVar

import numpy as np
import torch
from numpy.typing import NDArray

from dsd_core.errors import InvalidSpan, OutOfCapacity, PeerLost, PromptTooLong, ProtocolError, UnsupportedModel
from dsd_core.wire.hidden import DType
from dsd_engine.model.cpu_cores import default_threads, fixed_threads
from dsd_engine.model.host_memory import available_bytes
from dsd_engine.model.interface import Output, SessionKvCache, TreeRows, sample_rows
from dsd_engine.model.thread_tuner import PassThreads, pass_shape
from dsd_engine.pytorch import tensors
from dsd_engine.pytorch.archive import TorchArchive
from dsd_engine.pytorch.batch import SpanInput, asked_rows
from dsd_engine.pytorch.checkpoint import Progress
from dsd_engine.pytorch.cuda_graphs import DecodeGraphs
from dsd_engine.pytorch.decoder import Decoder, load_decoder
from dsd_engine.pytorch.device_errors import device_errors, is_out_of_memory
from dsd_engine.pytorch.devices import DTYPE_NAMES, choose, choose_device, choose_dtype
from dsd_engine.pytorch.families import fixed_positions, is_splittable, kv_shape
from dsd_engine.pytorch.kv_cache import KvLayout, KvStore
from dsd_engine.pytorch.stored_model import StoredModel

__all__ = ["DTYPE_NAMES", "KvStore", "Progress", "Span", "SpanInput", "choose_device", "choose_dtype"]

log = logging.getLogger(__name__)

Result = TypeVar("Result")

MIN_BYTES_PER_CORE = 8 << 20
"""Minimum bytes of weights per CPU thread. With less, synchronisation costs more than it saves: on some kernels, waking a
second thread makes a frame take 13.5 ms instead of 3 ms.
"""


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
        self.graphs = DecodeGraphs(decoder, source.config, self._kv_layout)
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

    @property
    def graph_status(self) -> str:
        return self.graphs.describe()

    def kv_bytes(self, slots: int) -> int:
        """Return the size in bytes of a KV cache for `slots` tree tokens."""
        return self._kv_layout.nbytes(slots)

    def free_bytes(self) -> int | None:
        """Return the bytes of memory available on the span's device, or None if unknown."""
        available = available_bytes(self.device)
        return available and max(0, available - self.graphs.idle_bytes)

    def reserve(self, slots: int) -> KvStore:
        """Allocate one session's KV cache for `slots` tree tokens. Raises OutOfCapacity if it does not fit."""
        with self._guard():
            return KvStore(self._kv_layout, slots, self.device)

    def grow(self, kv_cache: SessionKvCache, tokens: int) -> None:
        """Grow a KV cache to a total of `tokens` tree tokens. Raises OutOfCapacity if it does not fit."""
        with self._guard():
            KvStore.of(kv_cache).grow(tokens)

    def keep(self, kv_cache: SessionKvCache, line: Sequence[int]) -> None:
        """Reduce a KV cache to the prefix `line`. It stays in place at full capacity, as it slows no other session."""
        KvStore.of(kv_cache).tree.keep(line)

    def resume(self, kv_cache: SessionKvCache, kept: int, tokens: int) -> None:
        """Reuse the first `kept` tokens of a cached prefix. Nothing is copied unless its capacity differs from `tokens`."""
        store = KvStore.of(kv_cache)
        with self._guard():
            if tokens > store.capacity:
                store.grow(tokens)
            store.tree.keep(range(1, kept + 1))
            if tokens < store.capacity:
                store.shrink(kept, max(kept, tokens))

    def copy(self, kv_cache: SessionKvCache, line: Sequence[int], tokens: int) -> KvStore:
        store = self.reserve(tokens)
        with self._guard():
            store.copy_from(KvStore.of(kv_cache), line)
        return store

    def open_archive(self) -> TorchArchive:
        return TorchArchive(self._kv_layout, self.reserve, self._guard)

    def compute(self, batch: Sequence[TreeRows]) -> Iterator[Sequence[Output | Exception]]:
        """Compute all sessions of a batch in one pass, and yield their results together. Any error fails only its session."""
        inputs = [_or_error(SpanInput.of, rows) for rows in batch]
        placed = [each for each in inputs if isinstance(each, SpanInput)]
        with self._tuned_threads(batch):
            computed = iter(self._isolated(placed) if placed else ())
        outputs = [next(computed) if isinstance(each, SpanInput) else each for each in inputs]
        yield [
            output if isinstance(output, Exception) else _or_error(self._result, rows, output)
            for rows, output in zip(batch, outputs, strict=True)
        ]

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
            self._outputs([SpanInput(kv, zero, zero, np.ones((1, 1), np.bool_), zero, tokens, hidden, [0])])[0].cpu()
        except OutOfCapacity:
            return True
        except RuntimeError as error:
            return is_out_of_memory(error)
        return True

    @contextmanager
    def _tuned_threads(self, batch: Sequence[TreeRows]) -> Iterator[None]:
        if self._pass_threads is None:
            yield
            return
        shape = pass_shape(sum(len(rows.ids) for rows in batch), sum(len(rows.asked) for rows in batch))
        threads = self._pass_threads.choose(shape)
        if threads != torch.get_num_threads():  # Setting it clears oneDNN's caches.
            torch.set_num_threads(threads)
        started = time.perf_counter()
        yield
        self._pass_threads.record(shape, started)

    def _isolated(self, batch: Sequence[SpanInput]) -> Sequence[torch.Tensor | Exception]:
        """Return `_outputs`. If the pass fails, halve the batch until each error belongs to one session.

        A repeated pass writes the same KV slots again, so nothing has to be undone.
        """
        try:
            with self._guard():
                return self._outputs(batch) if len(batch) > 1 else [self._within_memory(batch[0])]
        except Exception as error:  # any error fails only its session
            if len(batch) == 1:
                return [error]
        half = len(batch) // 2
        return [*self._isolated(batch[:half]), *self._isolated(batch[half:])]

    def _within_memory(self, rows: SpanInput) -> torch.Tensor:
        """Return one session's output, computing each half of its rows by itself if the device runs out of memory."""
        count = len(rows.slots)
        try:
            return self._outputs([rows])[0]
        except (RuntimeError, MemoryError) as error:
            if count == 1 or not is_out_of_memory(error):
                raise
        # Only now has the traceback let go of the failed pass's activations.
        log.debug("a pass of %d rows ran out of memory, and is halved", count)
        half = count // 2
        first = self._within_memory(rows.part(0, half)).cpu()
        joined = torch.cat([first, self._within_memory(rows.part(half, count)).cpu()])
        return joined[np.argsort(np.argsort(np.array(rows.asked) >= half, kind="stable"))] if self.ends else joined

    def _outputs(self, batch: Sequence[SpanInput]) -> Sequence[torch.Tensor]:
        """Return each session's hidden states [rows, hidden_size] on the CPU, or else its logits [asked, vocab_size]."""
        hidden = self.forward(batch)
        if not self.ends:
            return hidden.cpu().to(self.wire_dtype or self.dtype).split_with_sizes([len(rows.slots) for rows in batch])
        asked = asked_rows(batch)
        if not asked:
            return [torch.empty((0, self.vocab_size), dtype=torch.float32)] * len(batch)
        is_run = asked == list(range(asked[0], asked[0] + len(asked)))  # A view is cheaper than a gather.
        logits = self.logits(hidden[asked[0] : asked[-1] + 1] if is_run else hidden[asked])
        return logits.split_with_sizes([len(rows.asked_rows) for rows in batch])

    def _result(self, rows: TreeRows, output: torch.Tensor) -> Output:
        """Pack a session's output. Of logits that are to be sampled, only the rows that the sampler reads leave the device."""
        if not self.ends:
            return Output(tensors.pack(output), None)
        with self._guard():
            if rows.sampling is None:
                return Output(None, output.cpu().numpy())
            return Output(None, None, samples=sample_rows(rows, lambda number: self._on_host(output[number])))

    def _on_host(self, logits: torch.Tensor) -> NDArray[np.float32]:
        """Return a row of logits [vocab_size] in host memory, where it is valid until the next call."""
        return (logits if logits.is_cpu else self._host_row.copy_(logits)).numpy()

    @cached_property
    def _host_row(self) -> torch.Tensor:
        return torch.empty(self.vocab_size, dtype=torch.float32, pin_memory=self.device.type == "cuda")

    def close(self) -> None:
        """Do nothing, since the weights are freed when the span is garbage-collected."""

    @torch.inference_mode()
    def forward(self, batch: Sequence[SpanInput]) -> torch.Tensor:
        """Return the hidden states [all sessions' rows, hidden_size] after the span's last layer, on the span's device.

        The last span also applies the final norm. Raises ProtocolError for malformed input, PromptTooLong beyond the positions
        that RoPE covers, and UnsupportedModel if activations overflow the dtype. The failing input is not cached.
        """
        for rows in batch:
            self._check(rows)
        hidden = self.graphs.run(self._decoder.batch(batch))
        if not _is_finite(hidden):
            for rows in batch:
                rows.kv.erase(rows.slots)
            raise UnsupportedModel(f"values left the range of {self.dtype}", "serve this model with --dtype bf16 or fp32")
        return hidden

    @torch.inference_mode()
    def logits(self, hidden: torch.Tensor) -> torch.Tensor:
        """Return float32 logits [rows, vocab_size] on the device for hidden states from `forward`. Requires the last span."""
        if self._decoder.head is None:
            raise ValueError(f"layers {self.layers.start}:{self.layers.stop} do not end the model: they have no head")
        logits = self._decoder.head(hidden.to(self.device, self.dtype)).float()
        return _scaled(logits, self._config)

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


def _or_error(step: Callable[..., Result], *arguments: Any) -> Result | Exception:
    try:
        return step(*arguments)
    except Exception as error:  # any error fails only its session
        return error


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
