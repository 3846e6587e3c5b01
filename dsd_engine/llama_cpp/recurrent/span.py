"""A span with recurrent layers: its sessions' states, their replays, and their way to host memory and the disk."""

import logging
from collections.abc import Iterator, Sequence
from typing import Any

import numpy as np
from numpy.typing import NDArray

from dsd_core.errors import OutOfCapacity, PeerLost
from dsd_core.speculation.images import PlacedImages
from dsd_core.speculation.prefix_hashes import BLOCK
from dsd_engine.llama_cpp.ipc.messages import RollbackRefused
from dsd_engine.llama_cpp.ipc.requests import Free, RestoreStates, SaveStates
from dsd_engine.llama_cpp.kv_cache.archive import Archived, LlamaArchive
from dsd_engine.llama_cpp.kv_cache.branches import SessionTree
from dsd_engine.llama_cpp.kv_cache.image_inputs import ImageInputs
from dsd_engine.llama_cpp.kv_cache.occupancy import CacheSize
from dsd_engine.llama_cpp.kv_cache.session_kv import LlamaSessionCache, require_open
from dsd_engine.llama_cpp.passes.session_frame import SessionFrame
from dsd_engine.llama_cpp.recurrent.archive import archived_tree, restored_tree
from dsd_engine.llama_cpp.recurrent.checkpoints import Checkpoint
from dsd_engine.llama_cpp.recurrent.planner import StatePlanner, state_tree
from dsd_engine.llama_cpp.recurrent.sizing import StateSizingSpan
from dsd_engine.llama_cpp.recurrent.states import StateTree
from dsd_engine.llama_cpp.self_test import survives_rejection
from dsd_engine.model.block_files import Bytes
from dsd_engine.model.interface import SessionKvCache, TreeRows
from dsd_engine.model.prefix_archive import BLOCK_TOKENS, SavedPrefix
from dsd_engine.model.replay import ReplayingCache, to_replay

log = logging.getLogger(__name__)

MAX_EMBEDDING_BYTES = 1 << 30
"""The host memory for the image rows that a first span keeps for replay: about 50 images of 1,024 rows for a large model."""
MAX_KEPT_LAG = 16
"""The most tokens of a cached prefix that its next turn has to replay. The stage catches up while the tool runs."""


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
        return range(tree.resumable_length(token), token.position + 1)

    def save_images(self, placed: PlacedImages | None) -> None:
        self.image_inputs.add(placed, self.branches.number)

    def save_inputs(self, inputs: NDArray[Any], first_number: int) -> None:
        tree = state_tree(self.branches)
        tree.checkpoints.prompt_kind = Checkpoint.STEP if self.is_tool_step else Checkpoint.PROMPT
        tree.checkpoints.prompt_tokens, tree.checkpoints.boundaries = self.prompt_tokens, self.boundaries
        for index in range(len(inputs)):  # A view would keep the whole frame alive, with its rejected drafts.
            tree.inputs.rows[first_number + index] = inputs[index].copy()

    def saved_input(self, number: int) -> NDArray[Any]:
        return state_tree(self.branches).inputs[number]

    def keep(self, tokens: int, nbytes: int) -> None:
        super().keep(tokens, nbytes)
        self.prompt_tokens = 0

    def swap_out(self, stored: int, nbytes: int) -> None:
        self.stored, self.nbytes = stored, nbytes

    def lose(self) -> None:
        super().lose()
        state_tree(self.branches).inputs.clear()
        self.image_inputs.embeddings.clear()


class RecurrentSpan(StateSizingSpan):
    """A `LlamaSpan` that goes back to a snapshot, or else to an earlier state from which it replays the tokens."""

    _copies_share_cells = False  # They do at first, but a replay writes any of them again.
    _cache_class = RecurrentCache
    _sequences: StatePlanner
    _state_block_tokens = 0
    """The tokens per block of a saved anchor's KV cache, or 0 if it is saved in one piece."""

    def kv_bytes(self, tokens: int) -> int:
        return super().kv_bytes(tokens) + self._input_bytes(tokens)

    def free_bytes(self) -> int | None:
        """A reservation includes the saved inputs, but those lie in host memory, and take nothing of a GPU's."""
        free = super().free_bytes()
        if free is None or self._is_in_host or not self._file.position_bytes:
            return free
        return free + self._input_bytes(max(0, free - self.kv_bytes(0)) // self._file.position_bytes)

    def replay(self, kv_cache: SessionKvCache, row: int, rows: int) -> None:
        own = require_open(kv_cache)
        tree = state_tree(own.branches)
        if row in tree.tokens:
            assert isinstance(own, RecurrentCache), "the session belongs to this span"
            tree.checkpoints.boundaries = own.boundaries
            tree.replay(tree.tokens[row], rows)
            self._run_replay(own)

    def keep(self, kv_cache: SessionKvCache, line: Sequence[int]) -> None:
        super().keep(kv_cache, line)
        if self.is_resident(kv_cache) and MAX_KEPT_LAG < len(to_replay(kv_cache, len(line))) <= BLOCK:
            tree = state_tree(require_open(kv_cache).branches)
            tree.replay(tree.tokens[len(line)], BLOCK, is_fork=False)
            self._run_replay(require_open(kv_cache))

    def check_snapshots(self) -> None:
        """Fall back to replays if the device's kernels write wrong snapshots. No session may be open."""
        if self._can_roll_back:
            self.preallocate(1)
            if not survives_rejection(self):
                log.warning(
                    "llama.cpp rolls recurrent states back wrongly on %s, so rejected drafts are replayed", self._device
                )
                self._can_roll_back = False

    def _apply_due(self) -> bool:
        try:
            self._run(self._sequences.settle(), {})
        except RollbackRefused:
            return False
        return True

    def _run_replay(self, own: LlamaSessionCache) -> None:
        tree = state_tree(own.branches)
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
            deepest = tree.deepest_above(tree.tokens[line[-1]])
            if deepest and deepest.is_checkpoint and not self._state_block_tokens:  # It is saved in one piece with its cells.
                self._sequences.unused()
                tree.drafts.insert(0, self._sequences.pool.restored(deepest, tree.anchor))  # The next frame drops it.
                self._run(self._sequences.settle(), {})
            return archived_tree(self._file, tree, line, self._state_block_tokens, self._size.sequences)
        whole = range(1, tree.capacity + 1)
        return archived_tree(self._file, tree, whole, self._state_block_tokens, tree.saved_sequences, kv_cache.block_sizes)

    def settle_for_copy(self, kv_cache: LlamaSessionCache) -> int:
        unused = self._sequences.unused()
        super().settle_for_copy(kv_cache)
        return unused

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
        tree.settle_anchor()
        if not self._file.family.can_restore:
            tree.drop_states()
        tree.saved_sequences = self._size.sequences
        unused = self._sequences.unused()
        self._run(self._sequences.settle(), {})
        states = [(state.sequence, state.length) for state in tree.states if state.length]
        request = SaveStates(number=number, states=states, block_tokens=self._state_block_tokens, unused=unused)
        sizes: Sequence[int] = self.send(request).fields["sizes"]
        return sizes

    def _restore(self, tree: StateTree, number: int) -> None:
        """Fill the empty sequences of a tree that has the same states as the saved one, or none."""
        if not self._file.family.shares_cells and tree.saved_sequences != self._size.sequences:
            tree.drop_states()  # llama.cpp loads separate caches only into a context with equally many
        unused = self._sequences.unused()
        self._run(self._sequences.settle(), {})
        if tree.anchor.length:
            states = [(state.sequence, state.length) for state in tree.states]
            self.send(RestoreStates(number=number, states=states, block_tokens=self._state_block_tokens, unused=unused))
            self._sequences.pool.on_restored(tree.anchor)

    # -- new contexts --------------------------------------------------------------------------------------------------

    def _load(self) -> None:
        super()._load()
        # Compacting an append-only cache would lose the snapshots. With a sliding window, another session's pass may take the
        # cells that a rollback brings back into the window, and llama.cpp then computes wrong logits.
        self._can_roll_back &= self._worker.quirks.rolls_back_states and not self._deterministic and not self._window

    def _allocate_empty(self, cells: int) -> StatePlanner:
        self._is_serving = False
        self._sequences = StatePlanner(0, apply_due=self._apply_due, batches_sessions=self._file.family.shares_cells)
        self._resize(CacheSize(cells, self._session_sequences), empty=True)
        return self._sequences

    def _resize(self, size: CacheSize, *, empty: bool = False, windows: int | None = None) -> None:
        """Move the sessions one by one, since not every kind of cache loads into a context of another size."""
        trees = {} if empty else {next(self._numbers): state_tree(kv_cache.branches) for kv_cache in self._kv_caches}
        for number, tree in trees.items():
            self._save(tree, number)
        try:
            super()._resize(size, empty=True)
            self._can_roll_back &= self._size.snapshots == size.snapshots
        finally:  # if the allocation fails, the worker has an empty cache of the old size
            self._sequences.reset(self._size.sequences, self._size.snapshots)
            for number, tree in trees.items():
                self._restore(tree, number)
                self.send(Free(number=number))
