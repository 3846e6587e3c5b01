"""The draft tree of a single frame: the likeliest drafts, as many as pay.

A frame of n rows takes L(n) seconds and is expected to commit 1 + sum of P(x) tokens, over its drafts x. The size with the most
tokens per second wins: the tree grows wide where rows are cheap, and stays small where they are expensive.
"""

from collections.abc import Callable, Sequence

from dsd_core.decoding.ids import TokenId, TreeTokenId
from dsd_core.decoding.lookahead.draft_queue import DraftQueue
from dsd_core.decoding.lookahead.policy import Lookahead, Move, Verify, View
from dsd_core.decoding.lookahead.reliability import Reliability
from dsd_core.decoding.tree import TreeToken

WORTH = 1.1
"""The minimum gain of drafts as a multiple of their cost. It is above 1 because costs are measured with noise."""


class BestTree:
    """Chooses the drafts of each frame, and learns from the outcome how far to trust the next choice."""

    def __init__(self, reliability: Reliability) -> None:
        self._reliability = reliability
        self._sent = (0, 0, 0.0)
        """The tip's position, the number of drafts and the expected number of accepted drafts of the latest frame."""

    def choose(
        self,
        view: View,
        most: int,
        *,
        frame_seconds: float = 1.0,
        node_seconds: float = 0.0,
        extra: Callable[[int], float] | None = None,
    ) -> tuple[TreeTokenId, ...]:
        """Choose up to `most` drafts, parents first. The tip alone takes `frame_seconds`, and a larger frame `extra(rows)`
        more, or else `node_seconds` more per draft."""
        tip, (position, sent, promised) = view.tree.tip.position, self._sent
        if sent and 0 <= tip - position - 1 <= sent:  # Otherwise another frame was sent in between.
            self._reliability.judge_frame(promised, tip - position - 1)
        queue = DraftQueue(view.tree, self._reliability, view.draft_after)
        queue.refresh()
        trust = 1.0 if view.asks else self._reliability.of_frames()
        costs = [WORTH * (extra(n + 2) if extra else (n + 1) * node_seconds) for n in range(min(most, view.free_slots))]
        cheapest = min((cost / count for count, cost in enumerate(costs, 1)), default=0.0)
        drafts, expected, best_rate = list[TreeTokenId](), 0.0, 1 / frame_seconds
        self._sent = (tip, 0, 0.0)
        for cost in costs:
            best = queue.best_unsent(lambda token: not tip < token.position <= view.deepest)
            if best is None or best.probability < cheapest * best_rate / 2:
                break
            queue.take_unsent()
            drafts.append(best.node.id)
            expected += best.probability
            if (rate := (1 + trust * expected) / (frame_seconds + cost)) >= best_rate:
                best_rate, self._sent = rate, (tip, len(drafts), expected)
        return tuple(drafts[: self._sent[1]])


class TreeAtATime(Lookahead):
    """`blocking` with a fixed size and lookup drafts: send the tip and the `nodes` likeliest drafts, then wait."""

    def __init__(self, nodes: int) -> None:
        self._drafts = nodes
        self._reliability = Reliability()
        self._tree = BestTree(self._reliability)

    def moves(self, view: View) -> Sequence[Move]:
        if view.tip_sent:
            return ()
        # Drafts in the prompt's frame would delay the first token.
        return (Verify(view.lanes[0].id, () if view.is_prompt else self._tree.choose(view, self._drafts)),)

    def on_judged(self, candidates: Sequence[TreeToken], choice: TokenId) -> None:
        self._reliability.on_judged(candidates, choice)
