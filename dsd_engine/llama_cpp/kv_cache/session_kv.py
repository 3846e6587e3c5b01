"""One session's share of llama.cpp's KV cache, and the saved inputs of its most recent tokens."""

from collections.abc import Callable, Sequence
from typing import Any

import numpy as np
from numpy.typing import NDArray

from dsd_core.errors import PeerLost
from dsd_core.speculation.images import PlacedImages
from dsd_engine.llama_cpp.kv_cache.branches import SessionTree
from dsd_engine.llama_cpp.kv_cache.image_inputs import ImageInputs
from dsd_engine.model.interface import SessionKvCache, TreeRows

MAX_SAVED_INPUTS = 1024
"""The number of recent tokens whose inputs are saved for recomputation: a full frame, and as many drafts before it."""


class LlamaSessionCache:
    """A session's KV cache on the llama.cpp backend. It implements `SessionKvCache` and is created by `LlamaSpan.reserve`."""

    def __init__(self, branches: SessionTree, nbytes: int, release: Callable[["LlamaSessionCache"], None]) -> None:
        self.branches = branches
        self.nbytes = nbytes
        self.closed = False
        self.is_kept = False
        """Whether the session has ended and left a cached prefix: a single path of tokens with no spare capacity."""
        self.shared_tokens = 0
        """How many of a resident prefix's cells a session or a newer prefix holds too. `nbytes` leaves them out."""
        self.stored: int | None = None
        """The id under which the worker stores this prefix while it is swapped out of the KV cache, else None."""
        self.block_sizes: Sequence[int] = ()
        """The bytes of each block that the worker stores."""
        self._release = release
        self._inputs: NDArray[Any] | None = None
        self._image_inputs = ImageInputs()

    @property
    def image_inputs(self) -> ImageInputs:
        return self._image_inputs

    @property
    def capacity(self) -> int:
        return 0 if self.closed else self.branches.capacity

    @property
    def last(self) -> int:
        """The llama.cpp sequence that holds this cached prefix, which must not be swapped out."""
        sequence = self.branches.tokens[self.capacity].sequence
        assert sequence is not None, "the last token of a prefix is a leaf"
        return sequence

    def resize(self, tokens: int, nbytes: int) -> None:
        self.branches.capacity, self.nbytes = tokens, nbytes

    def keep(self, tokens: int, nbytes: int) -> None:
        self.resize(tokens, nbytes)
        self.is_kept, self._inputs, self._image_inputs = True, None, ImageInputs()

    def swap_out(self, stored: int, nbytes: int) -> None:
        self.branches, self.stored, self.nbytes = SessionTree(self.capacity), stored, nbytes

    def resume(self, branches: SessionTree, nbytes: int) -> None:
        self.branches, self.nbytes = branches, nbytes
        self.is_kept, self.stored = False, None

    def close(self) -> None:
        if not self.closed:
            self.lose()
            self._release(self)

    def lose(self) -> None:
        """Mark the allocation as closed without releasing it, as when the worker's KV cache no longer exists."""
        self.closed = True
        self.nbytes = 0
        self._inputs, self._image_inputs = None, ImageInputs()

    def save_images(self, placed: PlacedImages | None) -> None:
        """Save the images of new tokens, and keep embeddings as long as other inputs. Call this before they are planned."""
        self._image_inputs.forget_before(self.branches.number - MAX_SAVED_INPUTS)
        self._image_inputs.add(placed, self.branches.number)

    def save_inputs(self, inputs: NDArray[Any], first_number: int) -> None:
        """Save the inputs of new tokens in a ring buffer for recomputation. Their arrival indices begin at `first_number`."""
        if self._inputs is None:
            self._inputs = np.empty((MAX_SAVED_INPUTS, *inputs.shape[1:]), inputs.dtype)
        start = first_number % MAX_SAVED_INPUTS
        end = start + len(inputs)
        if end <= MAX_SAVED_INPUTS:
            self._inputs[start:end] = inputs
            return
        last = inputs[-MAX_SAVED_INPUTS:]
        self._inputs[np.arange(end - len(last), end) % MAX_SAVED_INPUTS] = last

    def saved_input(self, number: int) -> NDArray[Any]:
        """Return a tree token's saved input by its arrival index."""
        assert self._inputs is not None, "only what was computed is computed again"
        again: NDArray[Any] = self._inputs[number % MAX_SAVED_INPUTS]
        return again


def require_open(kv_cache: SessionKvCache) -> LlamaSessionCache:
    """Return a session's KV cache as this backend's type. Raises PeerLost if it is closed."""
    assert isinstance(kv_cache, LlamaSessionCache), "the KV cache belongs to this backend"
    if kv_cache.closed:
        raise PeerLost("the session's KV cache is gone", "open it again")
    return kv_cache


def first_position(tree: SessionTree, rows: TreeRows) -> int:
    """Return the lowest position of a frame's new rows."""
    return 1 + min(tree.tokens[parent].position for parent in rows.parents[rows.parents < rows.ids[0]].tolist())
