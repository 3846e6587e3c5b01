"""Rebuilds a session's recurrent states from a checkpoint and its saved inputs. Implements `Replayer`."""

import numpy as np

from dsd_core.errors import OutOfCapacity, PeerLost
from dsd_core.speculation.prefix_hashes import BLOCK
from dsd_engine.llama_cpp.context import LlamaContext
from dsd_engine.llama_cpp.kv_cache.session_kv import LlamaSessionCache, require_open
from dsd_engine.llama_cpp.kv_manager.pool import KvPool
from dsd_engine.llama_cpp.kv_manager.recurrent import RecurrentCache, RecurrentManager
from dsd_engine.llama_cpp.kv_manager.resizer import Resizer
from dsd_engine.llama_cpp.passes.session_frame import SessionFrame
from dsd_engine.llama_cpp.recurrent.planner import state_tree
from dsd_engine.llama_cpp.sizing.recurrent import RecurrentSizing
from dsd_engine.model.interface import SessionKvCache, TreeRows
from dsd_engine.model.replay import to_replay

MAX_KEPT_LAG = 16
"""The most tokens of a cached prefix that its next turn has to replay. The stage catches up while the tool runs."""


class LlamaReplayer:
    def __init__(self, context: LlamaContext, manager: RecurrentManager, pool: KvPool, resizer: Resizer) -> None:
        self._context = context
        self._manager = manager
        self._pool = pool
        self._resizer = resizer

    @property
    def rollback_rows(self) -> int:
        """The snapshots that a new session would get. Beside running ones, it may get fewer."""
        sizing = self._resizer.sizing
        assert isinstance(sizing, RecurrentSizing), "the span is a hybrid"
        is_allocated = sizing.is_serving and (self._pool.has_sessions or not sizing.planned_snapshots)
        return sizing.size.snapshots if is_allocated else sizing.most_snapshots

    def replay(self, kv_cache: SessionKvCache, row: int, rows: int) -> None:
        own = require_open(kv_cache)
        tree = state_tree(own.branches)
        if row in tree.tokens:
            assert isinstance(own, RecurrentCache), "the session belongs to this span"
            tree.checkpoints.boundaries = own.boundaries
            tree.replay(tree.tokens[row], rows)
            self._run(own)

    def catch_up(self, prefix: SessionKvCache, length: int) -> None:
        """Replay the last tokens of a new cached prefix of `length` tokens, so that its next turn need not."""
        if self._pool.is_resident(prefix) and MAX_KEPT_LAG < len(to_replay(prefix, length)) <= BLOCK:
            own = require_open(prefix)
            tree = state_tree(own.branches)
            tree.replay(tree.tokens[length], BLOCK, is_fork=False)
            self._run(own)

    def _run(self, own: LlamaSessionCache) -> None:
        context, tree, none = self._context, state_tree(own.branches), np.empty(0, np.int64)
        empty_frame = SessionFrame(TreeRows(own, none, none, none, (), none, None, ()), own, none, ends=context.file.ends)
        for planned in self._manager.sequences.passes([tree], rows=context.max_rows, asked=context.max_logit_rows):
            try:
                context.run(planned, {tree: empty_frame})
            except OutOfCapacity:
                context.pass_limit.shrink(len(planned.rows))
                own.close()
                self._resizer.clean()
                raise PeerLost("there was no memory to rebuild the session's state", "open it again") from None
