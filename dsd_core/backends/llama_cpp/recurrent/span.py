"""A span with recurrent layers.

llama.cpp allocates a state for every sequence of a context, used or not, so the number of sequences follows the sessions.
"""

from collections.abc import Iterator, Sequence
from dataclasses import replace
from typing import Any

import numpy as np
from numpy.typing import NDArray

from dsd_core.backends.llama_cpp.ipc.requests import Free, RestoreStates, SaveStates
from dsd_core.backends.llama_cpp.kv_cache.archive import Archived, LlamaArchive
from dsd_core.backends.llama_cpp.kv_cache.branches import SessionTree
from dsd_core.backends.llama_cpp.kv_cache.occupancy import CacheSize, Occupancy, round_cells
from dsd_core.backends.llama_cpp.kv_cache.session_kv import LlamaSessionCache, require_open
from dsd_core.backends.llama_cpp.passes.image_inputs import ImageInputs
from dsd_core.backends.llama_cpp.passes.session_frame import SessionFrame
from dsd_core.backends.llama_cpp.recurrent.archive import archived_tree, restored_tree
from dsd_core.backends.llama_cpp.recurrent.planner import StatePlanner, state_tree
from dsd_core.backends.llama_cpp.recurrent.states import Checkpoint, StateTree
from dsd_core.backends.llama_cpp.span import INITIAL_SEQUENCES, MAX_RESIDENT_WITH_STATE, MAX_SEQUENCES, LlamaSpan
from dsd_core.decoding.images import PlacedImages
from dsd_core.errors import OutOfCapacity, PeerLost
from dsd_core.gguf.recurrent import STATES_PER_SESSION
from dsd_core.model.block_files import Bytes
from dsd_core.model.interface import SessionKvCache, TreeRows
from dsd_core.model.prefix_archive import BLOCK_TOKENS, SavedPrefix
from dsd_core.model.replay import ReplayingCache, ReplayingSpan

MAX_EMBEDDING_BYTES = 1 << 30
"""The host memory for the image rows that a first span keeps for replay: about 50 images of 1,024 rows for a large model."""
BUFFERED_LAYER_STATES = 2
"""The compute buffer per sequence, in states of an average layer. Qwen3.5-27B took about this on a virtual GPU."""


class RecurrentCache(LlamaSessionCache, ReplayingCache):
    """A session's KV cache and states. Its tree and inputs stay in place while it is swapped out."""

    @property
    def image_inputs(self) -> ImageInputs:
        return state_tree(self.branches).image_inputs

    def to_replay(self, row: int) -> range:
        tree = state_tree(self.branches)
        try:
            token = tree.tokens[row]
        except LookupError:  # also if the compute thread truncates the trunk meanwhile
            return range(0)
        if self.closed:
            return range(0)
        state = tree.deepest_above(token)
        return range(state.length if state else 0, token.position + 1)

    def save_images(self, placed: PlacedImages | None) -> None:
        self.image_inputs.add(placed, self.branches.number)

    def save_inputs(self, inputs: NDArray[Any]) -> None:
        state_tree(self.branches).prompt_checkpoint = Checkpoint.STEP if self.is_tool_step else Checkpoint.PROMPT
        # A view would keep the whole frame alive, with its rejected drafts.
        state_tree(self.branches).inputs.rows.update(enumerate((row.copy() for row in inputs), self.branches.number))

    def saved_input(self, number: int) -> NDArray[Any]:
        return state_tree(self.branches).inputs[number]

    def swap_out(self, stored: int, nbytes: int) -> None:
        self.stored, self.nbytes = stored, nbytes

    def lose(self) -> None:
        super().lose()
        state_tree(self.branches).inputs.clear()
        self.image_inputs.embeddings.clear()


class RecurrentSpan(LlamaSpan, ReplayingSpan):
    """A `LlamaSpan` that rolls back by returning to an earlier state and replaying the tokens after it."""

    _max_sessions = MAX_SEQUENCES // STATES_PER_SESSION
    _initial_sequences = STATES_PER_SESSION
    _max_resident = MAX_RESIDENT_WITH_STATE
    _copies_share_cells = False  # They do at first, but a replay writes any of them again.
    _cache_class = RecurrentCache
    _sequences: StatePlanner
    _state_block_tokens = 0
    """The tokens per block of a saved anchor's keys and values, or 0 if it is saved in one piece."""

    def kv_bytes(self, tokens: int) -> int:
        return super().kv_bytes(tokens) + self._input_bytes(tokens)

    def replay(self, kv_cache: SessionKvCache, row: int, rows: int) -> None:
        own = require_open(kv_cache)
        tree = state_tree(own.branches)
        if row not in tree.tokens:
            return
        tree.replay(tree.tokens[row], rows)
        none = np.empty(0, np.int64)
        empty_frame = SessionFrame(TreeRows(own, none, none, none, (), none, None, ()), own, none, ends=self.ends)
        for planned in self._sequences.passes([tree], rows=self._max_rows, asked=self._max_logit_rows):
            try:
                self._run(planned, {tree: empty_frame})
            except OutOfCapacity:
                self._pass_limit.shrink(len(planned.rows))
                own.close()
                self._clean()
                raise PeerLost("there was no memory to rebuild the session's state", "open it again") from None

    def _admit(self, kv_cache: LlamaSessionCache, rows: TreeRows) -> None:
        """Validate new rows, and drop the oldest cached prefixes with images until their embeddings fit."""
        super()._admit(kv_cache, rows)
        if not (rows.images and rows.images.embeddings):
            return
        excess = sum(values.nbytes for values in rows.images.embeddings.values()) - MAX_EMBEDDING_BYTES
        excess += sum(each.image_inputs.nbytes for each in (*self._kv_caches, *self._stored))
        for prefix in [each for each in (*self._stored, *self._prefixes) if each.image_inputs.embeddings]:
            if excess > 0:
                excess -= prefix.image_inputs.nbytes
                prefix.close()
        if excess > 0:
            raise OutOfCapacity(f"this stage holds {MAX_EMBEDDING_BYTES >> 20} MiB of images", "send fewer, or ask later")

    def _input_bytes(self, tokens: int) -> int:
        return 4 * tokens * (1 if self.starts else self.hidden_size)

    # -- prefix cache --------------------------------------------------------------------------------------------------

    def open_archive(self) -> LlamaArchive:
        # llama.cpp aborts if a part of an indexer's cache is copied.
        if self._file.family.shares_cells and not (self._window or self._has_indexer):
            self._state_block_tokens = BLOCK_TOKENS
        return super().open_archive()

    def adopt(self, saved: SavedPrefix, number: int, parent_blocks: Sequence[Bytes]) -> LlamaSessionCache:
        kv_cache = super().adopt(saved, number, parent_blocks)
        kv_cache.branches = restored_tree(saved, parent_blocks, None if self.starts else self.hidden_size)
        return kv_cache

    def archived(self, kv_cache: LlamaSessionCache, line: Sequence[int]) -> Archived | None:
        tree = state_tree(kv_cache.branches)
        if not self._file.family.can_restore or line[-1] not in tree.tokens:
            return None
        if kv_cache.stored is None:
            return archived_tree(self._file, tree, line, self._state_block_tokens, self._size.sequences)
        whole = range(1, tree.capacity + 1)
        return archived_tree(self._file, tree, whole, self._state_block_tokens, tree.saved_sequences, kv_cache.block_sizes)

    def settle_for_copy(self, kv_cache: LlamaSessionCache) -> Sequence[int]:
        if len(self._sequences.unused(2)) < 2:  # Without its drafts, the session leaves that many of its own.
            tree = state_tree(kv_cache.branches)
            tree.drop_drafts(tree.drafts)
        super().settle_for_copy(kv_cache)
        return self._sequences.unused(2)

    def _save_prefix(self, kv_cache: LlamaSessionCache, number: int) -> Iterator[int]:
        with self._copying(kv_cache.nbytes):
            kv_cache.block_sizes = self._save(state_tree(kv_cache.branches), number)
        yield sum(kv_cache.block_sizes) + self._input_bytes(kv_cache.capacity) + kv_cache.image_inputs.nbytes

    def _restored_cells(self, source: LlamaSessionCache, kept: int) -> int:
        """The checkpoints' KV cells were saved with the anchor, so restoring any state needs all of the anchor's."""
        saved = state_tree(source.branches)
        return max(kept, saved.anchor.length) if saved.deepest_above(saved.tokens[kept]) else kept

    def _open_stored(self, source: LlamaSessionCache, kept: int, tokens: int) -> tuple[SessionTree, list[tuple[int, int]]]:
        assert source.stored is not None, "the prefix is swapped out"
        saved, length = state_tree(source.branches), self._restored_cells(source, kept)
        tree = self._sequences.copy_prefix(saved, range(1, length + 1), tokens, is_resident=False)
        tree.saved_sequences = saved.saved_sequences
        with self._copying(source.nbytes):
            self._restore(tree, source.stored)
        self._sequences.cut(tree, kept)
        return tree, []

    def _save(self, tree: StateTree, number: int) -> Sequence[int]:
        """Save a session's anchor and checkpoints to host memory, and return the blocks' bytes. Other states are dropped."""
        tree.drop_drafts(tree.drafts)
        if not self._file.family.can_restore:
            tree.drop_states()
        tree.saved_sequences = self._size.sequences
        self._run(self._sequences.settle(), {})
        states = [(state.sequence, state.length) for state in tree.states if state.length]
        unused = self._sequences.unused(2)  # Without its drafts, the session leaves that many of its own.
        request = SaveStates(number=number, states=states, block_tokens=self._state_block_tokens, unused=unused)
        sizes: Sequence[int] = self.send(request).fields["sizes"]
        return sizes

    def _restore(self, tree: StateTree, number: int) -> None:
        """Fill the empty sequences of a tree that has the same states as the saved one, or none."""
        if not self._file.family.shares_cells and tree.saved_sequences != self._size.sequences:
            tree.drop_states()  # llama.cpp loads separate caches only into a context with equally many
        self._run(self._sequences.settle(), {})
        if tree.anchor.length:
            states, unused = [(state.sequence, state.length) for state in tree.states], self._sequences.unused(1)
            self.send(RestoreStates(number=number, states=states, block_tokens=self._state_block_tokens, unused=unused))

    # -- KV cache size -------------------------------------------------------------------------------------------------

    def _needs(self, occupancy: Occupancy) -> CacheSize:
        cells = super()._needs(occupancy).cells
        if not self._file.family.shares_cells:
            cells = round_cells(max(occupancy.capacities, default=0) + occupancy.truncated)
        return CacheSize(cells, max(self._size.sequences, len(occupancy.capacities) * STATES_PER_SESSION))

    def _may_grow_for(self, occupancy: Occupancy) -> bool:
        """Separate caches lose every state when their number changes, so a cached prefix never raises it."""
        keeps_states = self._file.family.shares_cells or self._needs(occupancy).sequences == self._size.sequences
        return keeps_states and super()._may_grow_for(occupancy)

    def _with_headroom(self, size: CacheSize, sessions: int = 0) -> CacheSize:
        count = size.sequences // STATES_PER_SESSION
        count += count // 4 * (size.sequences > self._size.sequences)
        return replace(size, sequences=min(self._max_sessions, max(sessions, count)) * STATES_PER_SESSION)

    def _cache_bytes(self, size: CacheSize) -> int:
        copies = 1 if self._file.family.shares_cells else max(1, size.sequences // STATES_PER_SESSION)
        return super()._cache_bytes(replace(size, cells=size.cells * copies))

    def _fits(self, size: CacheSize, copied_bytes: int) -> bool:
        """Each sequence widens a GPU's compute buffers. Beyond the initial number, that counts against the KV cache."""
        further = max(0, size.sequences - INITIAL_SEQUENCES) if self._gpus else 0
        logit_bytes = 4 * self.vocab_size if self.ends else 0
        buffers = further * (logit_bytes + BUFFERED_LAYER_STATES * self._file.state_bytes // len(self._file.layers))
        if buffers and not self._offload.fits(self._cache_bytes(size) + buffers, self._allocated_bytes, copied_bytes):
            return False
        return super()._fits(size, copied_bytes)

    def _refusal(self, tokens: int, size: CacheSize) -> OutOfCapacity:
        if size.sequences > self._size.sequences and size.cells <= self._cells:
            return OutOfCapacity(f"the recurrent states of another session ({self.kv_bytes(0)} bytes) do not fit", "ask later")
        return super()._refusal(tokens, size)

    def _allocate_empty(self, cells: int) -> StatePlanner:
        self._resize(CacheSize(cells, STATES_PER_SESSION), empty=True)
        return StatePlanner(STATES_PER_SESSION, batches_sessions=self._file.family.shares_cells)

    def _resize(self, size: CacheSize, *, empty: bool = False, windows: int | None = None) -> None:
        """Move the sessions one by one, since not every kind of cache loads into a context of another size."""
        trees = {} if empty else {next(self._numbers): state_tree(kv_cache.branches) for kv_cache in self._kv_caches}
        for number, tree in trees.items():
            self._save(tree, number)
        try:
            super()._resize(size, empty=True)
        finally:  # if the allocation fails, the worker has an empty cache of the old size
            for number, tree in trees.items():
                self._restore(tree, number)
                self.send(Free(number=number))
