r"""What a model offers to nodes, drafters and clients, whichever engine computes it.

    Model --runtime--> Runtime --load--> Span --reserve--> SessionMemory
      \--tokenizer--> Tokenizer               \--compute--> hidden states, or scores

Two engines offer it: torch for safetensors (`span.py` beside this file), llama.cpp's for GGUF (`dsd_core/llama`). Nobody
outside them asks which one it has. What they are told is a session's tree: nodes that are new, and nodes that were freed.
Slots and masks are torch's way to keep one, sequences llama.cpp's.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Protocol

import numpy as np
from numpy.typing import NDArray

from dsd_core.chains.placement import ModelSize
from dsd_core.decoding.frames import Frame
from dsd_core.decoding.stage_tree import Placement
from dsd_core.model.shape import ModelShape
from dsd_core.wire.hidden import DType, HiddenStates

Progress = Callable[[int, int], None]
"""Told the bytes loaded so far, and the bytes to load in all."""


class SessionMemory(Protocol):
    """The keys and values of one session's tree on one span: promised when the session opens, returned when it closes."""

    @property
    def capacity(self) -> int:
        """Nodes that it has room for."""

    @property
    def nbytes(self) -> int: ...

    @property
    def closed(self) -> bool: ...

    def close(self) -> None:
        """Give the memory back. Closing twice is harmless. Called by whoever calls `compute`, never beside it."""


@dataclass(frozen=True, slots=True)
class TreeRows:
    """New nodes of one session's tree, a row for each. Parents come before their children."""

    memory: SessionMemory
    nodes: NDArray[np.int64]
    """[nodes] ids, which only grow. 0 is the root, the empty prefix, and never among them."""
    parents: NDArray[np.int64]
    """[nodes] ids: of the root, of earlier rows, or of nodes that were computed before."""
    positions: NDArray[np.int64]
    """[nodes] depth in the tree; the first token's is 0."""
    freed: Sequence[int]
    """Nodes that were computed before, and that no later node will hang off. Their room is free before the rows take theirs."""
    tokens: NDArray[np.int64]
    """[nodes]"""
    hidden: HiddenStates | None
    """[nodes, hidden_size], what the layers before made of them; None where the span starts the model."""
    asked: Sequence[int]
    """Rows whose scores are wanted, where the span ends the model."""

    @classmethod
    def placed(
        cls, memory: SessionMemory, frame: Frame, placement: Placement, hidden: HiddenStates | None = None
    ) -> "TreeRows":
        """A frame whose nodes are all alive, as its tree has placed them. Asked are those that want a verdict."""
        tokens = np.array([node.token for node in frame.nodes], dtype=np.int64)
        asked = [row for row, node in enumerate(frame.nodes) if node.wants_verdict]
        places = placement.nodes, placement.parents, placement.positions, placement.freed
        return cls(memory, *places, tokens, hidden, asked)


@dataclass(frozen=True, slots=True)
class Output:
    """What came of a session's rows. One of the two is there."""

    hidden: HiddenStates | None
    """[nodes, hidden_size] after the span's last layer."""
    scores: NDArray[np.float32] | None
    """[asked, vocab_size], where the span ends the model."""


class Span(Protocol):
    """Layers in memory. All but `kv_bytes` and `room` is called by one thread at a time."""

    @property
    def layers(self) -> range: ...

    @property
    def starts(self) -> bool:
        """Whether it takes tokens, and no hidden states."""

    @property
    def ends(self) -> bool:
        """Whether it gives scores, and no hidden states."""

    @property
    def hidden_size(self) -> int: ...

    @property
    def vocab_size(self) -> int: ...

    @property
    def weight_bytes(self) -> int: ...

    @property
    def states(self) -> DType:
        """The number format of the hidden states that it takes and gives. Equal along a lane."""

    def kv_bytes(self, nodes: int) -> int:
        """What `reserve(nodes)` takes."""

    def room(self) -> int | None:
        """Bytes that are left for sessions, or None where the system does not say."""

    def reserve(self, nodes: int) -> SessionMemory:
        """Memory for so many nodes of one session. Raises OutOfCapacity."""

    def grow(self, memory: SessionMemory, nodes: int) -> None:
        """Give a session room for so many nodes in all, more than it has. Raises OutOfCapacity; nothing has changed then."""

    def keep(self, memory: SessionMemory, line: Sequence[int]) -> None:
        """A session has ended, and of its tree only a line of nodes stays, from the root's child down. They are 1, 2, ... from
        now on. Nobody computes with this memory before `resume`: the engine may put it where it is in nobody's way. It may also
        give it back, at once or later: the memory is closed then, and its capacity 0."""

    def resume(self, memory: SessionMemory, kept: int, nodes: int) -> None:
        """Kept memory becomes that of another session, with room for so many nodes. Its tree begins with the first `kept` nodes
        of the line; the others are gone. Raises OutOfCapacity, and nothing has changed then."""

    def copy(self, memory: SessionMemory, line: Sequence[int], nodes: int) -> SessionMemory:
        """Memory for one more session, with room for so many nodes. Its tree begins with a copy of a line of nodes, from the
        root's child down, as 1, 2, ... Where they come from may be kept, or compute on. Raises OutOfCapacity."""

    def compute(self, batch: Sequence[TreeRows]) -> Iterator[Sequence[Output | Exception]]:
        """Rows of several sessions, each with memory of its own. Yields what is done together, in order, a result for each
        session: an engine that computes all in one pass yields once.

        What is wrong with one session's rows is its result, and nothing of them is kept; the others do not notice.
        Raises what ended the engine, and with it every session.
        """

    def use_few_cores(self) -> None:
        """Beside other work of this machine: the calling thread takes no more cores than so few weights keep busy."""

    def close(self) -> None:
        """Give everything back. Closing twice is harmless."""


def compute_alone(span: Span, rows: TreeRows) -> Output:
    """One session's rows. Raises what is wrong with them."""
    [[output]] = span.compute([rows])
    if isinstance(output, Exception):
        raise output
    return output


class Runtime(Protocol):
    """How this machine would compute a model: on which device, in which number format."""

    @property
    def device(self) -> str: ...

    @property
    def other_devices(self) -> Sequence[str]:
        """That could have been chosen too, where the engine lists them."""

    @property
    def dtype(self) -> DType:
        """Of the hidden states that its spans pass on."""

    def deterministic(self) -> "Runtime":
        """The same with batch-invariant output. Raises UsageError where the engine or the device cannot give that."""

    def size(self, positions: int) -> ModelSize:
        """What parts of the model take, with the keys and values of so many positions. Read from headers alone."""

    def usable_bytes(self) -> int | None:
        """What a node may plan with, or None where the system does not say."""

    def is_at_hand(self, layers: range) -> bool:
        """Whether the weights that `layers` need are on this machine."""

    def load(self, layers: range, progress: Progress | None = None) -> Span:
        """Download and read what `layers` need, and nothing else.

        Raises InvalidSpan, InvalidWeights, UnsupportedModel, StorageFull, or OutOfCapacity before it reads.
        """


class Tokenizer(Protocol):
    """What is used of a tokenizer. Hugging Face's are such ones as they are."""

    @property
    def chat_template(self) -> Any:
        """None where the model has none."""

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
        """The text to be continued, with `tokenize=False` and `add_generation_prompt=True`."""


class Model(Protocol):
    """A model that was found, and that we can serve."""

    @property
    def name(self) -> str:
        """What the user called it."""

    @property
    def shape(self) -> ModelShape: ...

    @property
    def revision(self) -> str:
        """The hub commit that its files belong to; "" for local files."""

    @property
    def arithmetic(self) -> str:
        """How its products are rounded, where that does not follow from `Runtime.dtype`: "quantised"; else ""."""

    def runtime(self, device: str = "auto", dtype: str = "auto") -> Runtime:
        """Raises UsageError for a device or dtype that is not to be had."""

    def tokenizer(self) -> Tokenizer:
        """Loaded anew at each call. Raises ModelNotFound if the model comes without a usable one."""

    def generation_settings(self) -> Mapping[str, Any]:
        """What the model's makers advise, by the names of generation_config.json; `eos_token_id` is a number or several."""
