"""A span with recurrent layers.

llama.cpp allocates a state for every sequence of a context, used or not, so the number of sequences follows the sessions.
Snapshots multiply those states. No session needs them, so they get only the memory that the KV cache can spare.
"""

from collections.abc import Iterator, Sequence
from dataclasses import replace
from itertools import product
from typing import Any

import numpy as np
from numpy.typing import NDArray

from dsd_core.backends.llama_cpp.ipc.requests import Free, RestoreStates, RollBack, SaveStates
from dsd_core.backends.llama_cpp.kv_cache.archive import Archived, LlamaArchive
from dsd_core.backends.llama_cpp.kv_cache.branches import SessionTree
from dsd_core.backends.llama_cpp.kv_cache.occupancy import CacheSize, Occupancy, round_cells
from dsd_core.backends.llama_cpp.kv_cache.session_kv import LlamaSessionCache, require_open
from dsd_core.backends.llama_cpp.passes.image_inputs import ImageInputs
from dsd_core.backends.llama_cpp.passes.session_frame import SessionFrame
from dsd_core.backends.llama_cpp.recurrent.archive import archived_tree, restored_tree
from dsd_core.backends.llama_cpp.recurrent.checkpoints import Checkpoint
from dsd_core.backends.llama_cpp.recurrent.planner import StatePlanner, state_tree
from dsd_core.backends.llama_cpp.recurrent.states import StateTree
from dsd_core.backends.llama_cpp.span import INITIAL_SEQUENCES, MAX_RESIDENT_WITH_STATE, MAX_SEQUENCES, LlamaSpan
from dsd_core.decoding.images import PlacedImages
from dsd_core.decoding.prefix_hashes import BLOCK
from dsd_core.errors import OutOfCapacity, PeerLost
from dsd_core.gguf.recurrent import MAX_SNAPSHOTS, STATES_PER_SESSION
from dsd_core.model.block_files import Bytes
from dsd_core.model.interface import SessionKvCache, TreeRows
from dsd_core.model.prefix_archive import BLOCK_TOKENS, SavedPrefix
from dsd_core.model.replay import ReplayingCache, ReplayingSpan, to_replay

MAX_EMBEDDING_BYTES = 1 << 30
"""The host memory for the image rows that a first span keeps for replay: about 50 images of 1,024 rows for a large model."""
BUFFERED_LAYER_STATES = 2
"""The compute buffer per sequence, in states of an average layer. Qwen3.5-27B took about this on a virtual GPU."""
SEQUENCES_PER_SESSION = STATES_PER_SESSION - len(Checkpoint)
"""The sequences that a session needs without snapshots: its anchor, and a draft state."""
SPARE_SEQUENCES = 3
"""The sequences for frames in flight and further conversations on a CPU, which can resize its KV cache quickly."""
MIN_SNAPSHOTS = 2
"""Fewer would only suit frames that are too short to pay."""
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

    def save_inputs(self, inputs: NDArray[Any]) -> None:
        checkpoints = state_tree(self.branches).checkpoints
        checkpoints.prompt_kind = Checkpoint.STEP if self.is_tool_step else Checkpoint.PROMPT
        checkpoints.prompt_tokens = self.prompt_tokens
        # A view would keep the whole frame alive, with its rejected drafts.
        state_tree(self.branches).inputs.rows.update(enumerate((row.copy() for row in inputs), self.branches.number))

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


class RecurrentSpan(LlamaSpan, ReplayingSpan):
    """A `LlamaSpan` that goes back to a snapshot, or else to an earlier state from which it replays the tokens."""

    _max_sessions = MAX_SEQUENCES // STATES_PER_SESSION
    _initial_sequences = SEQUENCES_PER_SESSION
    _max_resident = MAX_RESIDENT_WITH_STATE
    _copies_share_cells = False  # They do at first, but a replay writes any of them again.
    _cache_class = RecurrentCache
    _sequences: StatePlanner
    _state_block_tokens = 0
    """The tokens per block of a saved anchor's keys and values, or 0 if it is saved in one piece."""
    _is_serving = False
    """Whether a stage has asked for the KV cache. A draft model, which steps one row at a time, has no use for snapshots."""

    @property
    def rollback_rows(self) -> int:
        return self._size.snapshots if self._is_serving else MAX_SNAPSHOTS * self._can_roll_back

    def kv_bytes(self, tokens: int) -> int:
        return super().kv_bytes(tokens) + self._input_bytes(tokens)

    def replay(self, kv_cache: SessionKvCache, row: int, rows: int) -> None:
        own = require_open(kv_cache)
        tree = state_tree(own.branches)
        if row in tree.tokens:
            tree.replay(tree.tokens[row], rows)
            self._run_replay(own)

    def keep(self, kv_cache: SessionKvCache, line: Sequence[int]) -> None:
        super().keep(kv_cache, line)
        if self.is_resident(kv_cache) and MAX_KEPT_LAG < len(to_replay(kv_cache, len(line))) <= BLOCK:
            tree = state_tree(require_open(kv_cache).branches)
            tree.replay(tree.tokens[len(line)], BLOCK, is_fork=False)
            self._run_replay(require_open(kv_cache))

    def _roll_back(self, sequence: int, length: int) -> bool:
        if (due := self._sequences.settle()).operations:
            self._run(due, {})
        return bool(self.send(RollBack(sequence=sequence, length=length)).fields["ok"])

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

    # -- KV cache size -------------------------------------------------------------------------------------------------

    def preallocate(self, nbytes: int) -> None:
        self._is_serving = nbytes > 0
        super().preallocate(nbytes)

    @property
    def _allocates_ahead(self) -> bool:
        return self._is_serving or super()._allocates_ahead

    @property
    def _session_sequences(self) -> int:
        """The sequences of a session without snapshots. Separate caches load only into a context with equally many, so theirs
        are as many as a stored prefix is likely to have had."""
        return SEQUENCES_PER_SESSION if self._file.family.shares_cells else STATES_PER_SESSION

    def _needs(self, occupancy: Occupancy) -> CacheSize:
        """With snapshots a session seldom needs a draft state, so all can share one."""
        cells, count = super()._needs(occupancy).cells, len(occupancy.capacities)
        if not self._file.family.shares_cells:
            cells = round_cells(max(occupancy.capacities, default=0) + occupancy.truncated)
        return CacheSize(cells, count + 1 if self._size.snapshots else count * self._session_sequences)

    def _needs_after_resize(self, occupancy: Occupancy) -> CacheSize:
        """Return a size without snapshots, which takes no more than the sessions have reserved."""
        sequences = max(1, len(occupancy.capacities)) * self._session_sequences
        if not self._file.family.shares_cells and self._needs(occupancy).sequences <= self._size.sequences:
            sequences = self._size.sequences
        return replace(super()._needs_after_resize(occupancy), sequences=sequences)

    def _may_grow_for(self, occupancy: Occupancy) -> bool:
        """Separate caches lose every state when their number changes, so a cached prefix never raises it."""
        keeps_states = self._file.family.shares_cells or self._needs(occupancy).sequences <= self._size.sequences
        return keeps_states and super()._may_grow_for(occupancy)

    def _roomier(self, needed: CacheSize) -> Iterator[CacheSize]:
        """Yield sizes with snapshots, and then without, with ever fewer sequences for drafts and further conversations."""
        count = needed.sequences // self._session_sequences
        spare = max(count // 4, self._is_serving * (self._max_resident if self._gpus else SPARE_SEQUENCES))
        snapshots = range(MAX_SNAPSHOTS * (self._is_serving and self._can_roll_back), MIN_SNAPSHOTS - 1, -1)
        if not self._file.family.shares_cells:
            counts = range(self._max_resident if self._planned_cells and not self._kv_caches else count, count - 1, -1)
            for conversations, each in product(counts, [*snapshots[:1], 0]):
                yield replace(needed, sequences=conversations * self._session_sequences, snapshots=each)
            return
        for sequences, each in product(range(count + spare, count, -1), snapshots):
            if each > MIN_SNAPSHOTS or sequences == count + 1:
                yield replace(needed, sequences=sequences, snapshots=each)
        for further in range(spare - self._is_serving, 0, -1):
            yield replace(needed, sequences=(count + further) * SEQUENCES_PER_SESSION)

    def _ample(self, needed: CacheSize, copied_bytes: int) -> CacheSize:
        size = super()._ample(needed, copied_bytes)
        if needed.cells <= self._planned_cells:
            return size
        roomier = (replace(each, cells=size.cells) for each in self._roomier(needed))
        return next((each for each in roomier if self._is_affordable(each, copied_bytes)), size)

    def _cache_bytes(self, size: CacheSize) -> int:
        """Checkpoints count only where they lie in the same memory as the KV cache."""
        sessions = size.sequences // self._session_sequences
        cells = size.cells if self._file.family.shares_cells else size.cells * max(1, sessions)
        is_in_host = not self._gpus or any(gpu.shares_host_memory for gpu in self._gpus)
        checkpoints = is_in_host * sessions * len(Checkpoint)
        return super()._cache_bytes(replace(size, cells=cells)) + checkpoints * self._file.state_bytes

    def _fits(self, size: CacheSize, copied_bytes: int) -> bool:
        """Each state widens a GPU's compute buffers. Beyond the initial sequences, that counts against the KV cache."""
        further = max(0, size.sequences * (1 + size.snapshots) - INITIAL_SEQUENCES) if self._gpus else 0
        logit_bytes = 4 * self.vocab_size if self.ends else 0
        buffers = further * (logit_bytes + BUFFERED_LAYER_STATES * self._file.state_bytes // len(self._file.layers))
        if buffers and not self._offload.fits(self._cache_bytes(size) + buffers, self._allocated_bytes, copied_bytes):
            return False
        return super()._fits(size, copied_bytes)

    def _refusal(self, tokens: int, size: CacheSize) -> OutOfCapacity:
        if size.sequences > self._size.sequences and size.cells <= self._cells:
            return OutOfCapacity(f"the recurrent states of another session ({self.kv_bytes(0)} bytes) do not fit", "ask later")
        return super()._refusal(tokens, size)

    def _load(self) -> None:
        super()._load()
        # Compacting an append-only cache would lose the snapshots. With a sliding window, another session's pass may take the
        # cells that a rollback brings back into the window, and llama.cpp then computes wrong logits.
        self._can_roll_back = self._worker.quirks.rolls_back_states and not self._deterministic and not self._window

    def _allocate_empty(self, cells: int) -> StatePlanner:
        self._is_serving = False
        self._sequences = StatePlanner(0, roll_back=self._roll_back, batches_sessions=self._file.family.shares_cells)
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
