"""Replay on a stage with recurrent layers: rebuilds the state at which a new prompt leaves the cached text.

An edit before the last checkpoint can need as many rows as a prefill. So a long replay runs in chunks between other sessions'
passes. Its keepalives name the token to reach, and all stages replay at the same time, each from its own saved inputs.
"""

import asyncio
from collections.abc import Awaitable, Callable
from functools import partial

from dsd_core.speculation.frames import Frame
from dsd_core.speculation.ids import TreeTokenId
from dsd_core.speculation.stage_tree import StageTree
from dsd_core.wire.v1 import stage_pb2
from dsd_engine.model.interface import SessionKvCache
from dsd_engine.model.replay import CheckpointingCache, ReplayingCache, replayer_of, to_replay
from dsd_node.stage.scheduler import Scheduler
from dsd_node.stage.session_options import SessionOptions

MAX_INLINE_ROWS = 48
"""The longest replay that is left to the frame's own passes. Rejected drafts need fewer rows."""


class Replay:
    """Runs one session's long replays, and tracks what this stage and earlier ones recomputed."""

    def __init__(
        self, scheduler: Scheduler, kv_cache: SessionKvCache, keepalive_seconds: float, options: SessionOptions
    ) -> None:
        if isinstance(kv_cache, CheckpointingCache):
            kv_cache.is_tool_step, kv_cache.boundaries = options.is_tool_step, options.boundaries
        self._stated_tokens = options.prompt_tokens
        """The length of the first prompt, until its end has arrived."""
        self._scheduler = scheduler
        self._kv_cache = kv_cache
        self._keepalive_seconds = keepalive_seconds
        self._unreported: int | None = None

    def on_arrival(self, tree: StageTree, frame: Frame, later_rows: int) -> None:
        """Tell the KV cache where a prompt ends. Its checkpoints lie in chunks before the last.

        `later_rows` may include drafts, and so differ between stages. It counts only if the client has stated no length.
        """
        if not isinstance(self._kv_cache, ReplayingCache) or not frame.nodes:
            return
        if is_last := frame.nodes[-1].wants_verdict:
            self._stated_tokens = 0
        prefilled = [row.id for row in frame.nodes if not row.wants_verdict]
        if prefilled and prefilled[-1] in tree:
            arrived = tree[prefilled[-1]].position + 1
            announced = arrived + (1 if is_last else later_rows)
            self._kv_cache.prompt_tokens = self._stated_tokens if self._stated_tokens > arrived else announced

    async def run(self, tree: StageTree, row: TreeTokenId, keep_alive: Callable[[], Awaitable[None]]) -> None:
        """Prepare to continue after the committed token `row`."""
        span, missing = self._scheduler.span, to_replay(self._kv_cache, row)
        if missing:
            self.note(missing.start)
        if len(missing) <= MAX_INLINE_ROWS or (replayer := replayer_of(span)) is None:
            return
        loop = asyncio.get_running_loop()
        due = loop.time()
        while row in tree and to_replay(self._kv_cache, row):
            if loop.time() >= due:
                due = loop.time() + self._keepalive_seconds
                await keep_alive()
            rows = self._scheduler.chunk_tokens_for(tree)
            await self._scheduler.run(partial(replayer.replay, self._kv_cache, row, rows))

    def note(self, position: int) -> None:
        """Record that committed tokens are recomputed from `position` on."""
        self._unreported = position if self._unreported is None else min(position, self._unreported)

    def report(self, message: stage_pb2.Frame | stage_pb2.StreamVerdictsResponse) -> None:
        """Add what was recomputed to an outgoing message, so that the client does not count it as cached."""
        if self._unreported is not None:
            message.replayed_from, self._unreported = self._unreported, None
