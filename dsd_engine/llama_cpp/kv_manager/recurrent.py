"""Manages a KV cache with recurrent layers: its sessions' states, and their way to host memory and the disk."""

from collections.abc import Iterator, Sequence
from typing import Any

from numpy.typing import NDArray

from dsd_core.errors import OutOfCapacity
from dsd_core.speculation.images import PlacedImages
from dsd_engine.llama_cpp.context import LlamaContext
from dsd_engine.llama_cpp.ipc.messages import RollbackRefused
from dsd_engine.llama_cpp.ipc.requests import Free, RestoreStates, SaveStates
from dsd_engine.llama_cpp.kv_cache.archive import Archived
from dsd_engine.llama_cpp.kv_cache.branches import SessionTree
from dsd_engine.llama_cpp.kv_cache.image_inputs import ImageInputs
from dsd_engine.llama_cpp.kv_cache.occupancy import CacheSize
from dsd_engine.llama_cpp.kv_cache.session_kv import LlamaSessionCache
from dsd_engine.llama_cpp.kv_manager.full_attention import FullAttentionManager, Pool
from dsd_engine.llama_cpp.recurrent.archive import archived_tree, restored_tree
from dsd_engine.llama_cpp.recurrent.checkpoints import Checkpoint
from dsd_engine.llama_cpp.recurrent.planner import StatePlanner, state_tree
from dsd_engine.llama_cpp.recurrent.states import StateTree
from dsd_engine.llama_cpp.sizing.full_attention import Sizing
from dsd_engine.llama_cpp.sizing.recurrent import RecurrentSizing, is_in_host
from dsd_engine.model.block_files import Bytes
from dsd_engine.model.interface import TreeRows
from dsd_engine.model.prefix_archive import BLOCK_TOKENS, SavedPrefix
from dsd_engine.model.replay import ReplayingCache
from dsd_engine.weights.gguf.recurrent import reserved_states

MAX_EMBEDDING_BYTES = 1 << 30
"""The host memory for the image rows that a first span keeps for replay: about 50 images of 1,024 rows for a large model."""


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


class RecurrentManager(FullAttentionManager):
    """Goes back to a snapshot of a session's states, or else to an earlier state from which the tokens are replayed."""

    cache_class = RecurrentCache
    sizing_class = RecurrentSizing
    archive_format = "RecurrentSpan"

    def __init__(self, context: LlamaContext) -> None:
        super().__init__(context)
        self.sequences: StatePlanner = self._new_planner()
        self._state_block_tokens = 0
        """The tokens per block of a saved anchor's KV cache, or 0 if it is saved in one piece."""

    def kv_bytes(self, tokens: int) -> int:
        states = reserved_states(is_in_host=is_in_host(self._context.gpus))
        return super().kv_bytes(tokens) + states * self._file.state_bytes + self._input_bytes(tokens)

    def reservable_bytes(self, free: int) -> int:
        """A reservation includes the saved inputs, but those lie in host memory, and take nothing of a GPU's."""
        if is_in_host(self._context.gpus) or not self._file.position_bytes:
            return free
        return free + self._input_bytes(max(0, free - self.kv_bytes(0)) // self._file.position_bytes)

    def admit(self, kv_cache: LlamaSessionCache, rows: TreeRows, pool: Pool) -> None:
        """Drop the oldest cached prefixes with images until the embeddings of the new rows fit."""
        if not (rows.images and rows.images.embeddings):
            return
        excess = sum(values.nbytes for values in rows.images.embeddings.values()) - MAX_EMBEDDING_BYTES
        excess += sum(each.image_inputs.nbytes for each in (*pool.resident, *pool.stored))
        for prefix in [each for each in (*pool.stored, *pool.prefixes) if each.image_inputs.embeddings]:
            if excess > 0:
                excess -= prefix.image_inputs.nbytes
                prefix.close()
        if excess > 0:
            raise OutOfCapacity(f"this stage holds {MAX_EMBEDDING_BYTES >> 20} MiB of images", "send fewer, or ask later")

    def _input_bytes(self, tokens: int) -> int:
        return 4 * tokens * (1 if self._file.starts else self._file.hidden_size)

    # -- prefix cache --------------------------------------------------------------------------------------------------

    def open_archive(self) -> None:
        # llama.cpp aborts if a part of an indexer's cache is copied.
        if self._file.family.shares_cells and not (self._context.window or self._context.has_indexer):
            self._state_block_tokens = BLOCK_TOKENS
        super().open_archive()

    def adopt(self, kv_cache: LlamaSessionCache, saved: SavedPrefix, parent_blocks: Sequence[Bytes]) -> None:
        kv_cache.branches = restored_tree(saved, parent_blocks, None if self._file.starts else self._file.hidden_size)

    def archived(self, kv_cache: LlamaSessionCache, line: Sequence[int]) -> Archived | None:
        tree = state_tree(kv_cache.branches)
        if not self._file.family.can_restore or line[-1] not in tree.tokens:
            return None
        if kv_cache.stored is None:
            deepest = tree.deepest_above(tree.tokens[line[-1]])
            if deepest and deepest.is_checkpoint and not self._state_block_tokens:  # It is saved in one piece with its cells.
                self.sequences.unused()
                tree.drafts.insert(0, self.sequences.pool.restored(deepest, tree.anchor))  # The next frame drops it.
                self.settle()
            return archived_tree(self._file, tree, line, self._state_block_tokens, self._context.size.sequences)
        whole = range(1, tree.capacity + 1)
        return archived_tree(self._file, tree, whole, self._state_block_tokens, tree.saved_sequences, kv_cache.block_sizes)

    def unused_sequence(self) -> int:
        return self.sequences.unused()

    def save_prefix(self, kv_cache: LlamaSessionCache, number: int) -> Iterator[int]:
        with self._context.copying(kv_cache.nbytes):
            kv_cache.block_sizes = self._save(state_tree(kv_cache.branches), number)
        yield sum(kv_cache.block_sizes) + self._input_bytes(kv_cache.capacity) + kv_cache.image_inputs.nbytes

    def restored_cells(self, source: LlamaSessionCache, kept: int) -> int:
        """The checkpoints' KV cells were saved with the anchor, so restoring any state needs all of the anchor's."""
        saved = state_tree(source.branches)
        return max(kept, saved.anchor.length) if saved.deepest_above(saved.tokens[kept]) else kept

    def open_stored(self, source: LlamaSessionCache, kept: int, tokens: int) -> tuple[SessionTree, list[tuple[int, int]]]:
        assert source.stored is not None, "the prefix is swapped out"
        saved, length = state_tree(source.branches), self.restored_cells(source, kept)
        tree = self.sequences.copy_prefix(saved, range(1, length + 1), tokens, is_resident=False)
        tree.saved_sequences = saved.saved_sequences
        with self._context.copying(source.nbytes):
            self._restore(tree, source.stored)
        self.sequences.cut(tree, kept)
        return tree, []

    def _save(self, tree: StateTree, number: int) -> Sequence[int]:
        """Save a session's anchor and checkpoints to host memory, and return the blocks' bytes. Other states are dropped."""
        tree.drop_drafts(tree.drafts)
        tree.settle_anchor()
        if not self._file.family.can_restore:
            tree.drop_states()
        tree.saved_sequences = self._context.size.sequences
        unused = self.sequences.unused()
        self.settle()
        states = [(state.sequence, state.length) for state in tree.states if state.length]
        request = SaveStates(number=number, states=states, block_tokens=self._state_block_tokens, unused=unused)
        return self._context.send(request).block_bytes

    def _restore(self, tree: StateTree, number: int) -> None:
        """Fill the empty sequences of a tree that has the same states as the saved one, or none."""
        if not self._file.family.shares_cells and tree.saved_sequences != self._context.size.sequences:
            tree.drop_states()  # llama.cpp loads separate caches only into a context with equally many
        unused = self.sequences.unused()
        self.settle()
        if tree.anchor.length:
            states = [(state.sequence, state.length) for state in tree.states]
            request = RestoreStates(number=number, states=states, block_tokens=self._state_block_tokens, unused=unused)
            self._context.send(request)
            self.sequences.pool.on_restored(tree.anchor)

    # -- new contexts --------------------------------------------------------------------------------------------------

    def allocate_empty(self, sizing: Sizing, pool: Pool) -> None:
        self.sequences = self._new_planner()
        self._move(sizing, sizing.empty_size(), [])

    def resize(self, sizing: Sizing, size: CacheSize, pool: Pool) -> None:
        self._move(sizing, size, pool.resident)

    def _move(self, sizing: Sizing, size: CacheSize, kv_caches: Sequence[LlamaSessionCache]) -> None:
        """Move the sessions to a new context one by one, since not every kind of cache loads into one of another size."""
        context = self._context
        trees = {context.new_number(): state_tree(kv_cache.branches) for kv_cache in kv_caches}
        for number, tree in trees.items():
            self._save(tree, number)
        try:
            context.resize(sizing, size, empty=True)
        finally:  # if the allocation fails, the worker has an empty cache of the old size
            self.sequences.reset(context.size.sequences, context.size.snapshots)
            for number, tree in trees.items():
                self._restore(tree, number)
                context.send(Free(number=number))

    def _new_planner(self) -> StatePlanner:
        return StatePlanner(0, apply_due=self._apply_due, batches_sessions=self._file.family.shares_cells)

    def _apply_due(self) -> bool:
        try:
            self.settle()
        except RollbackRefused:
            return False
        return True
