"""The drafts of one frame, where they are at hand: the likeliest, as many as pay.

A frame of n drafts takes L + n c seconds and is expected to bring 1 + sum of P(x) tokens, over its nodes x. So one more pays
as long as P(x) / (1 + sum) > c / (L + n c): where a node costs next to nothing the tree grows wide, and on processors that
compute each row for its share it stays small.
"""

from collections.abc import Sequence
from dataclasses import dataclass

from dsd_core.decoding.ids import NodeId, TokenId
from dsd_core.decoding.lookahead.draft_queue import DraftQueue
from dsd_core.decoding.lookahead.policy import Lookahead, Move, Verify, View
from dsd_core.decoding.lookahead.reliability import Reliability
from dsd_core.decoding.tree import TreeNode

WORTH = 1.25
"""The least gain of a draft, as a multiple of what it costs: above 1, since its cost is measured with noise. Where it is known
for sure 1.25 loses less than 1 %."""


@dataclass(frozen=True, slots=True)
class _Sent:
    """The drafts of the latest frame, behind a tip at `position`."""

    position: int
    drafts: int
    expected: float


class BestTree:
    """Chooses anew for each frame, and learns from each how far to trust the next."""

    def __init__(self, reliability: Reliability) -> None:
        self._reliability = reliability
        self._sent: _Sent | None = None

    def choose(self, view: View, most: int, *, frame_seconds: float = 1.0, node_seconds: float = 0.0) -> tuple[NodeId, ...]:
        """Up to `most` drafts, parents first, for a frame that takes `frame_seconds` with none, and `node_seconds` more for
        each."""
        tip = view.tree.tip.position
        if self._sent is not None:
            came_true = tip - self._sent.position - 1
            if 0 <= came_true <= self._sent.drafts:  # else something was sent in between
                self._reliability.judge_frame(self._sent.expected, came_true)
        queue = DraftQueue(view.tree, self._reliability, view.draft_after)
        queue.refresh()
        price = WORTH * node_seconds / self._reliability.of_frames()
        expected, seconds, drafts = 1.0, frame_seconds, list[NodeId]()
        while len(drafts) < min(most, view.room):
            best = queue.best_unsent(lambda node: not tip < node.position <= view.deepest)
            if best is None or best.probability * seconds < expected * price:
                break
            queue.take_unsent()
            drafts.append(best.node.id)
            expected, seconds = expected + best.probability, seconds + node_seconds
        self._sent = _Sent(tip, len(drafts), expected - 1) if drafts else None
        return tuple(drafts)


class TreeAtATime(Lookahead):
    """`blocking` with a length, where drafts are at hand: the tip and the `nodes` likeliest after it, then wait."""

    def __init__(self, nodes: int) -> None:
        self._nodes = nodes
        self._reliability = Reliability()
        self._tree = BestTree(self._reliability)

    def moves(self, view: View) -> Sequence[Move]:
        if view.tip_sent:
            return ()
        # A prompt goes out at once: nothing is to keep its first token waiting.
        return (Verify(view.lanes[0].id, () if view.is_prompt else self._tree.choose(view, self._nodes)),)

    def on_judged(self, candidates: Sequence[TreeNode], choice: TokenId) -> None:
        self._reliability.on_judged(candidates, choice)
