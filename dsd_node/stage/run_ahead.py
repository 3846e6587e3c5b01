"""Run-ahead for non-speculative decoding: compute the next token before the client requests it.

A node that serves the whole model knows that a client without drafts will send back the token that was just sampled. Starting
on it early hides any round trip that is shorter than a forward pass, and does not change the output.
"""

import asyncio
from collections.abc import Sequence

from dsd_core.speculation.frames import Frame, FrameRow, Verdict
from dsd_core.speculation.ids import TreeTokenId
from dsd_core.speculation.sampling.target import ChoiceRule
from dsd_core.speculation.stage_tree import StageTree
from dsd_core.system.tasks import cancel_all
from dsd_engine.grammar.matcher import Matcher
from dsd_engine.model.interface import SessionKvCache
from dsd_node.stage.batch import Computed
from dsd_node.stage.scheduler import Scheduler


class RunAhead:
    """Computes at most one frame ahead for a session, and only if its previous frame was predicted correctly."""

    def __init__(
        self, scheduler: Scheduler, kv_cache: SessionKvCache, rule: ChoiceRule | None, matcher: Matcher | None
    ) -> None:
        self._scheduler = scheduler
        self._kv_cache = kv_cache
        self._rule = rule
        self._matcher = matcher
        self._expected: FrameRow | None = None
        self._computing: asyncio.Task[Computed | None] | None = None
        self._is_unconfirmed = False
        """Whether no frame has arrived since the run-ahead pass was submitted."""

    def begin(self, tree: StageTree, frame: Frame, verdicts: Sequence[Verdict]) -> None:
        """Predict the next frame from the verdicts of `frame`, and start computing it if the last prediction was right."""
        was_expected = frame.nodes == (self._expected,)
        self._expected = None
        if not self._scheduler.span.starts or len(frame.nodes) != 1 or frame.keep != frame.nodes[0].id or not verdicts:
            return
        tip = frame.nodes[0].id
        self._expected = FrameRow(TreeTokenId(tip + 1), tip, verdicts[0].choice)
        if was_expected and tree.held < self._kv_cache.capacity and tree.register_predicted(self._expected):
            following = Frame((self._expected,), tip)  # not committed yet: a recurrent state must be able to drop it
            self._computing = asyncio.create_task(
                self._scheduler.compute(tree, self._kv_cache, following, None, self._rule, self._matcher)
            )
            self._is_unconfirmed = True

    def arrived(self, frame: Frame) -> None:
        """Cancel the run-ahead pass if `frame` is not the predicted one.

        The frame reuses the predicted tree token's id, so the scheduler would otherwise compute that token twice.
        """
        if self._is_unconfirmed and self._computing is not None and frame.nodes != (self._expected,):
            self._computing.cancel()
        self._is_unconfirmed = False

    async def take(self, frame: Frame) -> "asyncio.Task[Computed | None] | None":
        """Return the run-ahead task if it was started for `frame`. Otherwise cancel it and return None."""
        computing, self._computing = self._computing, None
        if computing is None or frame.nodes == (self._expected,):
            return computing
        await cancel_all([computing])
        return None

    async def close(self) -> None:
        await self.take(Frame((), TreeTokenId(0)))
