"""The next token of plain decoding, computed before the client asks for it.

A node that holds the whole model knows what a client without drafts will send next: the choice that it has just been told. So
the way there and back costs nothing, as long as it is shorter than a pass. The client notices nothing but speed.
"""

import asyncio
from collections.abc import Sequence

from dsd_core.decoding.choice.target import ChoiceRule
from dsd_core.decoding.frames import Frame, FrameNode, Verdict
from dsd_core.decoding.ids import NodeId
from dsd_core.decoding.stage_tree import StageTree
from dsd_core.grammar.matcher import Matcher
from dsd_core.model.interface import SessionMemory
from dsd_core.tasks import cancel_all
from dsd_node.engine import Computed, Engine


class RunAhead:
    """One session's. It is a frame ahead at most, and only of a client that has just sent what was expected."""

    def __init__(self, engine: Engine, memory: SessionMemory, rule: ChoiceRule | None, matcher: Matcher | None) -> None:
        self._engine = engine
        self._memory = memory
        self._rule = rule
        self._matcher = matcher
        self._expected: FrameNode | None = None
        self._computing: asyncio.Task[Computed | None] | None = None
        self._is_unconfirmed = False
        """No frame has come since that began."""

    def begin(self, tree: StageTree, frame: Frame, verdicts: Sequence[Verdict]) -> None:
        """With what follows a frame that has just been judged."""
        was_expected = frame.nodes == (self._expected,)
        self._expected = None
        if not self._engine.span.starts or len(frame.nodes) != 1 or frame.keep != frame.nodes[0].id or not verdicts:
            return
        node = frame.nodes[0].id
        self._expected = FrameNode(NodeId(node + 1), node, verdicts[0].choice)
        if was_expected and tree.held < self._memory.capacity and tree.foresee(self._expected):
            following = Frame((self._expected,), self._expected.id)
            self._computing = asyncio.create_task(
                self._engine.compute(tree, self._memory, following, None, self._rule, self._matcher)
            )
            self._is_unconfirmed = True

    def arrived(self, frame: Frame) -> None:
        """Give up at once if the next frame is not the expected one. It reuses the foreseen node's id, so an engine that got to
        ours now would compute that node twice."""
        if self._is_unconfirmed and self._computing is not None and frame.nodes != (self._expected,):
            self._computing.cancel()
        self._is_unconfirmed = False

    async def take(self, frame: Frame) -> "asyncio.Task[Computed | None] | None":
        """What is computed, or was, for this very frame."""
        computing, self._computing = self._computing, None
        if computing is None or frame.nodes == (self._expected,):
            return computing
        await cancel_all([computing])
        return None

    async def close(self) -> None:
        await self.take(Frame((), NodeId(0)))
