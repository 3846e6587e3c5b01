r"""The backend-independent model interface used by nodes, drafters and clients.

    Model --runtime--> Runtime --load--> Span --reserve--> SessionKvCache
      \--tokenizer--> Tokenizer               \--compute--> hidden states, or logits

Two backends implement it: PyTorch for safetensors, and llama.cpp for GGUF. Callers do not depend on which one they have.
They describe a session's token tree by the tokens that were added and freed. PyTorch represents the tree with KV slots and
attention masks, and llama.cpp with sequences.
"""

from bisect import bisect_right
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Protocol

import numpy as np
from numpy.typing import NDArray

from dsd_core.model_settings import ModelSettings
from dsd_core.planning.memory.model_parts import ModelParts, ModelSize
from dsd_core.speculation.frames import Frame, Verdict
from dsd_core.speculation.images import ImageSupport, PlacedImages
from dsd_core.speculation.stage_tree import Placement
from dsd_core.wire.hidden import DType, HiddenStates
from dsd_engine.model.cpu_cores import CoreTimes
from dsd_engine.model.late_inputs import LateInputs, LinkedSession
from dsd_engine.model.memory_options import DEFAULT_MEMORY_OPTIONS, MemoryOptions
from dsd_engine.model.sampler import SampleRequest
from dsd_engine.model.shape import ModelShape
from dsd_engine.weights.retention.in_use import FileClaim

Progress = Callable[[int, int], None]
"""A progress callback, called with the bytes loaded so far and the total bytes to load."""


class SessionKvCache(Protocol):
    """The KV cache of one session's token tree on one span, reserved when the session opens and freed by `close`."""

    @property
    def capacity(self) -> int:
        """The number of tree tokens that the KV cache can hold."""

    @property
    def nbytes(self) -> int: ...

    @property
    def closed(self) -> bool: ...

    def close(self) -> None:
        """Free the KV cache. Idempotent. Call it from the thread that runs `compute`, never concurrently with that."""


@dataclass(frozen=True, slots=True)
class Taps:
    """A request to output the inputs of some layers too, for the draft head at the last stage."""

    layers: tuple[int, ...]
    """Increasing layers of the whole model. Its layer count stands for the final hidden state."""
    earlier: HiddenStates | None = None
    """The taps of the layers before the span, side by side: bfloat16, shape [rows, layers * hidden_size]."""

    def only(self, rows: Sequence[int]) -> "Taps":
        return Taps(self.layers, self.earlier.only(rows)) if self.earlier else self


@dataclass(slots=True)
class TreeRows:
    """One session's input to a forward pass: one row per new tree token, with parents before their children."""

    kv_cache: SessionKvCache
    ids: NDArray[np.int64]
    """Increasing ids of the new tree tokens, shape [rows]. Id 0 is the root (the empty prefix) and never appears here."""
    parents: NDArray[np.int64]
    """Parent id of each row, shape [rows]: the root, an earlier row, or a tree token already in the KV cache."""
    positions: NDArray[np.int64]
    """Depth of each row in the token tree, shape [rows]. The first token has position 0."""
    freed: Sequence[int]
    """Ids of cached tree tokens that will get no more descendants. They are freed before the new rows are stored."""
    tokens: NDArray[np.int64]
    """Vocabulary id of each row's token, shape [rows]."""
    hidden: HiddenStates | None
    """Hidden states from the previous span, shape [rows, hidden_size]; None for the first span."""
    asked: Sequence[int]
    """Indices of the rows for which the last span returns logits."""
    taps: Taps | None = None
    keep: int | None = None
    """The deepest committed tree token, which may be one of the rows. It is only a hint: recurrent layers checkpoint there."""
    sampling: SampleRequest | None = None
    """Lets the last span return samples instead of logits. Read its output with `samples_of`."""
    images: PlacedImages | None = None
    """The frame's images, which only a span with `image_support` is given."""
    late: LateInputs | None = None
    """The inputs that have yet to come over a link. Only a span with links is given such rows."""
    feeds: LinkedSession | None = None
    """The link for the hidden states of late rows, or for the last span's next tokens. The span may ignore it."""

    def is_draft(self, index: int) -> bool:
        return self.keep is not None and self.ids.item(index) > self.keep

    def may_be_skipped(self, index: int) -> bool:
        """Return whether a row is a draft that needs no verdict if the choice for its parent refutes it."""
        return self.sampling is not None and self.sampling.skips_refuted and self.is_draft(index)

    @classmethod
    def placed(
        cls,
        kv_cache: SessionKvCache,
        frame: Frame,
        placement: Placement,
        hidden: HiddenStates | None = None,
        taps: Taps | None = None,
        sampling: SampleRequest | None = None,
    ) -> "TreeRows":
        """Build the rows of a placed frame whose tree tokens are all live. Rows that want a verdict request logits."""
        tokens = np.array([row.token for row in frame.nodes], dtype=np.int64)
        asked = [index for index, row in enumerate(frame.nodes) if row.wants_verdict]
        places = placement.nodes, placement.parents, placement.positions, placement.freed
        return cls(kv_cache, *places, tokens, hidden, asked, taps, placement.keep, sampling, placement.images)


@dataclass(slots=True)
class Output:
    """The result of a forward pass for one session: hidden states, logits or samples."""

    hidden: HiddenStates | None
    """Hidden states after the span's last layer, shape [rows, hidden_size]; None for the last span."""
    scores: NDArray[np.float32] | None
    """Logits of the requested rows, shape [len(asked), vocab_size]; None except for the last span."""
    taps: HiddenStates | None = None
    """The requested taps so far, in the form of `Taps.earlier`; None if there are none."""
    samples: Sequence[Any] | None = None
    """The verdict or shortlist of each requested row, if the backend has followed `TreeRows.sampling` itself."""


class Span(Protocol):
    """A contiguous range of model layers, loaded for inference. Only `kv_bytes` and `free_bytes` are thread-safe."""

    @property
    def layers(self) -> range: ...

    @property
    def starts(self) -> bool:
        """Whether this is the model's first span, which takes token ids instead of hidden states."""

    @property
    def ends(self) -> bool:
        """Whether this is the model's last span, which returns logits instead of hidden states."""

    @property
    def hidden_size(self) -> int: ...

    @property
    def vocab_size(self) -> int: ...

    @property
    def weight_bytes(self) -> int: ...

    @property
    def states(self) -> DType:
        """The dtype of the span's input and output hidden states. All stages of a lane use the same one."""

    def kv_bytes(self, tokens: int) -> int:
        """Return the size in bytes of a KV cache for `tokens` tree tokens."""

    def free_bytes(self) -> int | None:
        """Return the bytes of memory available for KV caches, or None if unknown."""

    def reserve(self, tokens: int) -> SessionKvCache:
        """Allocate one session's KV cache for `tokens` tree tokens. Raises OutOfCapacity if it does not fit."""

    def grow(self, kv_cache: SessionKvCache, tokens: int) -> None:
        """Grow a KV cache to a total of `tokens` tree tokens. On OutOfCapacity, the cache is unchanged."""

    def keep(self, kv_cache: SessionKvCache, line: Sequence[int]) -> None:
        """Turn a finished session's KV cache into a cached prefix that holds only `line`, renumbered 1, 2, ...

        `line` is a path of tree tokens that starts at a child of the root. The cache is not computed on until `resume`, so the
        backend may move it. The backend may also evict it at any time, which leaves it closed with capacity 0.
        """

    def resume(self, kv_cache: SessionKvCache, kept: int, tokens: int) -> None:
        """Reuse a cached prefix for a new session: retain its first `kept` tokens, with capacity for `tokens` tree tokens.

        On OutOfCapacity, the cache is unchanged.
        """

    def copy(self, kv_cache: SessionKvCache, line: Sequence[int], tokens: int) -> SessionKvCache:
        """Allocate a KV cache for `tokens` tree tokens that starts with a copy of `line`, renumbered 1, 2, ...

        `line` is a path that starts at a child of the root. `kv_cache` may be a cached prefix or belong to a running session.
        Raises OutOfCapacity if the copy cannot be made.
        """

    def compute(self, batch: Sequence[TreeRows]) -> Iterator[Sequence[Output | Exception]]:
        """Run the forward pass for a batch of sessions, each with its own KV cache.

        Yields one result per session, in order, in groups that finished together: a backend that batches everything yields
        once. An error in one session's rows becomes that session's result and discards those rows, without affecting other
        sessions. A failure of the backend itself is raised, and ends every session.
        """

    def use_few_cores(self) -> None:
        """Limit the calling thread's computation to as many CPU cores as the span's weights can keep busy."""

    def close(self) -> None:
        """Release all resources of the span. Idempotent."""


def max_pass_rows(span: Span) -> int:
    """Return the most rows that a span computes in one forward pass. A backend that plans no buffers need not define it."""
    return getattr(span, "max_pass_rows", DEFAULT_MEMORY_OPTIONS.pass_rows)


def interrupt(span: Span) -> None:
    """Make the span's running and later calls fail, from any thread. A backend that cannot do that need not define it."""
    if method := getattr(span, "interrupt", None):
        method()


def image_support_of(span: Span) -> ImageSupport | None:
    """Return the images that a span takes in `TreeRows.images`. Backends that take none need not define the attribute."""
    return getattr(span, "image_support", None)


def graph_status(of: "Runtime | Span") -> str:
    """Return which passes replay a CUDA graph that DSD has captured, and why others do not; "" if the backend captures none."""
    return getattr(of, "graph_status", "")


def is_eager_on_gpus(runtime: "Runtime") -> bool:
    """Return whether Python would launch each operator of a decode pass on a GPU. Only PyTorch's runtime defines it."""
    return getattr(runtime, "is_eager_on_gpus", False)


def core_times(span: Span) -> CoreTimes:
    """Return the totals of the thread that computes a span, if it does so on a CPU alone. A backend need not define it."""
    return getattr(span, "core_times", CoreTimes())


def skippable_cells(span: Span, rows: TreeRows) -> int:
    """Return the KV cells of a session that the other rows of its pass skip if all frames are chains of one length.

    A backend need not define it if the shape of a pass makes no difference.
    """
    return int(span.skippable_cells(rows)) if hasattr(span, "skippable_cells") else 0


def tokens_within(span: Span, nbytes: int) -> int:
    """Return the most tokens that one session can hold in `nbytes`. Windows and recurrent states make the cost non-linear."""
    return bisect_right(range(1, 1 << 31), nbytes, key=span.kv_bytes)


def compute_alone(span: Span, rows: TreeRows) -> Output:
    """Run the forward pass for a single session, raising its error instead of returning it."""
    [[output]] = span.compute([rows])
    if isinstance(output, Exception):
        raise output
    return output


def samples_of(rows: TreeRows, output: Output) -> Sequence[Any]:
    """Return the last span's verdicts or shortlists for `rows.sampling`. Raises a DsdError that concerns only this session."""
    if output.samples is not None:
        return output.samples
    assert output.scores is not None, "the last span returns logits"
    return sample_rows(rows, output.scores.__getitem__)


def sample_rows(rows: TreeRows, logits_of: Callable[[int], NDArray[np.float32]]) -> Sequence[Any]:
    """Follow `rows.sampling`. `logits_of(n)` returns the logits [vocab_size] of the n-th asked row, if they are needed."""
    request = rows.sampling
    assert request is not None, "the rows ask for samples"
    samples, choices = [], dict[int, int | None]()
    for number, (index, history) in enumerate(zip(rows.asked, request.histories, strict=True)):
        row, token = rows.ids.item(index), rows.tokens.item(index)
        if rows.may_be_skipped(index) and choices.get(rows.parents.item(index), token) != token:
            choices[row] = None
            continue
        position = rows.positions.item(index) + 1
        mask = request.mask_after(history, is_draft=rows.is_draft(index))
        samples.append(request.sampler.sample(row, logits_of(number), position, history, mask))
        if isinstance(samples[-1], Verdict):
            choices[row] = samples[-1].choice
    return samples


class Runtime(Protocol):
    """A model bound to a local device and dtype. It estimates memory needs and loads spans."""

    @property
    def device(self) -> str: ...

    @property
    def other_devices(self) -> Sequence[str]:
        """Names of the available devices that were not selected, if the backend lists them."""

    @property
    def gpus(self) -> Sequence[str]:
        """The product names of the selected GPUs; empty on a CPU."""

    @property
    def build(self) -> str:
        """The backend's name and version, for display."""

    @property
    def dtype(self) -> DType:
        """The dtype of the hidden states that this runtime's spans output."""

    def deterministic(self) -> "Runtime":
        """Return a runtime with batch-invariant output. Raises UsageError if the backend or device does not support it."""

    def with_memory(self, options: MemoryOptions) -> "Runtime":
        """Return a runtime that stores weights and KV cache as `options` say. Raises UsageError if it cannot."""

    def parts(self) -> ModelParts:
        """Return the model as the memory planner sees it. Only headers are read."""

    def size(self, positions: int, sessions: int = 1) -> ModelSize:
        """Return the sums of `parts` on this runtime's device, for sessions of `positions` tokens."""

    def usable_bytes(self) -> int | None:
        """Return the bytes of device memory that a node may budget for weights and KV cache, or None if unknown."""

    def is_at_hand(self, layers: range) -> bool:
        """Return whether the weights of `layers` can be loaded without a download."""

    def download_bytes(self, layers: range) -> int:
        """Return what a machine without any of the weights downloads for a span, with the runtime's draft head."""

    def is_stored(self, layers: range) -> bool:
        """Return whether the layers are at hand, or in the span files that DSD has stored."""

    def load(self, layers: range, progress: Progress | None = None) -> Span:
        """Download and load only the weights that `layers` need.

        Raises InvalidSpan, InvalidWeights, UnsupportedModel, StorageFull, or OutOfCapacity before it reads.
        """

    def download(self, layers: range, progress: Progress | None = None) -> FileClaim:
        """Put the weights of `layers` on the disk without loading them. An exception from `progress` may interrupt it.

        DSD deletes none of them while the caller keeps the result.
        """

    def load_blank(self, layers: range) -> Span:
        """Load a span that takes as long as the real one, but whose weights are zero. Nothing is downloaded."""

    def head_layers(self) -> float:
        """Return the cost of the LM head for one token, as a multiple of that of an average layer."""


class Tokenizer(Protocol):
    """The subset of the Hugging Face tokenizer interface that DSD uses. Hugging Face tokenizers satisfy it unchanged."""

    @property
    def chat_template(self) -> Any:
        """The model's chat template, or None if it has none."""

    @property
    def all_special_ids(self) -> Sequence[int]: ...

    @property
    def eos_token_id(self) -> Any: ...

    def __len__(self) -> int: ...

    def encode(self, text: str, *, add_special_tokens: bool = True) -> list[int]: ...

    def decode(self, token_ids: Any, *, skip_special_tokens: bool = False) -> Any: ...

    def batch_decode(self, sequences: Any) -> Any: ...

    def get_vocab(self) -> Mapping[str, int]: ...

    def apply_chat_template(self, conversation: Any, **options: Any) -> Any:
        """Render a conversation as prompt text, when called with `tokenize=False` and `add_generation_prompt=True`."""


class Model(Protocol):
    """A resolved model of a supported architecture, whose weights have not been loaded yet."""

    @property
    def name(self) -> str:
        """The model name as the user gave it."""

    @property
    def shape(self) -> ModelShape: ...

    @property
    def architecture(self) -> str:
        """The `general.architecture` of a GGUF file, or the `model_type` of a config.json."""

    @property
    def revision(self) -> str:
        """The hub commit of the model's files; "" for local files."""

    @property
    def weights_id(self) -> str:
        """A string that changes with any byte of the weights (`hub/weights_id.py`)."""

    @property
    def arithmetic(self) -> str:
        """The rounding of matrix products: "quantised", "quantised mixture", or "" if it follows from `Runtime.dtype`."""

    def with_settings(self, settings: ModelSettings) -> "Model":
        """Return the model with settings that are in force. It must have none. Raises UnsupportedModel."""

    def runtime(self, device: str = "auto", dtype: str = "auto") -> Runtime:
        """Bind the model to a device and dtype. Raises UsageError if either is unavailable."""

    def tokenizer(self) -> Tokenizer:
        """Load a new instance of the model's tokenizer. Raises ModelNotFound if the model has no usable one."""

    def generation_settings(self) -> Mapping[str, Any]:
        """Return the model's generation defaults, keyed as in generation_config.json. `eos_token_id` is an id or a list."""
