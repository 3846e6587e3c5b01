"""A lane: one pipeline of stages, and the part of a session's token tree that it has received."""

from collections.abc import Iterable, Iterator, Sequence
from itertools import takewhile

from dsd_core.decoding.frames import Frame, FrameNode
from dsd_core.decoding.ids import ROOT, LaneId, NodeId, TokenId
from dsd_core.decoding.round_clock import RoundClock
from dsd_core.decoding.tree import TokenTree, TreeNode
from dsd_core.errors import ProtocolError

FEED_LAG = 16
"""The lag in committed tokens at which a standby lane is updated. With less, it would work as hard as a serving lane."""


class Lane:
    """Tracks which tree tokens one pipeline has received, and whether it responds in time.

    Stages require increasing ids, and each lane receives its own subset of the tree. A tree token therefore has one id in
    the session's tree and a lane-local id, its number, in each lane.
    """

    def __init__(
        self, lane: LaneId, clock: RoundClock, held: Sequence[TokenId] = (), highest: NodeId = ROOT, capacity: int | None = None
    ) -> None:
        """Create a lane whose stages have cached the prefix `held` and use no id above `highest` (see LaneOpened)."""
        self.id = lane
        self.clock = clock
        self._held = held
        self.capacity = capacity
        self._latest = ROOT
        """The lane-local id of the latest committed token for which a verdict has arrived."""
        self.read_before = 0
        """The number of committed tokens that the stages had cached when the lane opened or the latest request began."""
        self.refuted: list[NodeId] = []
        """The lane-local ids of refuted drafts in flight that have not been pruned yet."""
        self._prefilled = ROOT
        """The lane-local id of the latest token that the stages reported as prefilled."""
        self.draining = False
        self.overdue = False
        self.fed: NodeId | None = None
        """The last token of the catch-up frame in flight, or None if there is none."""
        self._numbers: dict[NodeId, NodeId] = {ROOT: ROOT}
        self._nodes: dict[NodeId, NodeId] = {ROOT: ROOT}
        self._next = NodeId(max(highest, len(held)) + 1)

    @property
    def answered(self) -> bool:
        """Whether the lane has returned a verdict for a committed token."""
        return self._latest > ROOT

    def hear(self, committed: Iterable[NodeId]) -> bool:
        """Record verdicts for committed tokens, by lane-local id, and return whether the lane has made progress.

        Repeated verdicts, empty responses and verdicts for drafts alone do not keep a lane alive.
        """
        before = self._latest
        self._latest = max([before, *committed])
        return self._latest > before

    def note_prefill(self, tree: TokenTree, number: NodeId, now: float) -> None:
        """Renew the deadline if the prefill has advanced along the committed path. Any other report is ignored."""
        if number > max(self._prefilled, self._latest) and tree.has_committed(self._nodes.get(number)):
            self._prefilled, self.overdue = number, False
            self.clock.wait(now, frames_to_catch_up=1)

    def prefilled_tokens(self, tree: TokenTree) -> int:
        """Return how many tokens of the prompt its stages have cached or reported as prefilled."""
        node = self._nodes.get(self._prefilled, ROOT)
        return max(self.read_before, tree[node].position + 1 if node in tree else 0)

    def computed_prefix(self, tree: TokenTree) -> tuple[NodeId, Sequence[TokenId]]:
        """Return the committed tokens that all its stages are known to have computed, preceded by the last one's number."""
        for node in tree.path_back():
            number = self.number(node.id)
            if number is not None and (node.judge == self.id or number <= self._prefilled):
                return number, tree.tokens[: node.position + 1]
        return ROOT, ()

    @property
    def leaves(self) -> bool:
        """Whether the lane is draining or overdue, and so needs a replacement."""
        return self.draining or self.overdue

    def has_room(self, tree: TokenTree, ahead: int = 0) -> bool:
        """Return whether the committed path and `ahead` more tokens fit into the lane's KV capacity."""
        return self.capacity is None or len(tree.path) + ahead <= self.capacity

    def has_seen(self, node: NodeId) -> bool:
        return node in self._numbers

    def recognise(self, tree: TokenTree) -> None:
        """Match the stages' cached prefix against the committed path, excluding the tip, whose verdict is needed."""
        for number, (node, token) in enumerate(zip(tree.path, self._held, strict=False), 1):
            if tree[node].token != token or node == tree.tip.id:
                break
            self._numbers[node], self._nodes[NodeId(number)] = NodeId(number), node
        if tree.path:
            self._held = ()
        self.read_before = len(tree.path) - len(self.missing_path(tree))

    def number(self, node: NodeId) -> NodeId | None:
        """Return the lane-local id of a tree token, or None if it was not sent to this lane."""
        return self._numbers.get(node)

    def drafts(self, tree: TokenTree) -> Iterator[NodeId]:
        """Iterate over the tree's drafts that this lane has received. All of them were sent after the tip."""
        tip = tree.tip.id
        if not self.has_seen(tip):
            return iter(())
        return filter(tree.__contains__, takewhile(tip.__ne__, reversed(self._numbers)))

    def node(self, number: NodeId) -> NodeId | None:
        """Return the tree's id for the lane-local id `number`, or None if that token has been dropped."""
        if number >= self._next:
            raise ProtocolError(f"a verdict came for tree token {number}, which was never sent")
        return self._nodes.get(number)

    def missing_path(self, tree: TokenTree) -> list[TreeNode]:
        """Return the committed tokens that this lane has not received, in order."""
        missing: list[TreeNode] = []
        for node in tree.path_back():
            if self.has_seen(node.id):
                break
            missing.append(node)
        return missing[::-1]

    def missing_drafts(self, tree: TokenTree, drafts: Iterable[NodeId]) -> list[TreeNode]:
        """Return the given drafts and their uncommitted ancestors that this lane has not received, parents first."""
        missing: dict[NodeId, TreeNode] = {}
        for draft in drafts:
            branch: list[TreeNode] = []
            node = tree[draft]
            while node.position > tree.tip.position and node.id not in missing and not self.has_seen(node.id):
                branch.append(node)
                node = tree[node.parent]
            missing |= {node.id: node for node in reversed(branch)}
        return list(missing.values())

    def is_warm(self, tree: TokenTree) -> bool:
        """Return whether the lane has responded and is caught up, so that its next frame takes the usual time."""
        return self.answered and self.has_seen(tree.above_tip(FEED_LAG - 1))

    def hungers(self, tree: TokenTree) -> bool:
        """Return whether the lane lags enough to need a catch-up frame, and has none in flight."""
        enough = FEED_LAG - 1 if self.answered else 0
        return self.fed is None and not self.has_seen(tree.above_tip(enough))

    def owes(self, tree: TokenTree) -> bool:
        """Return whether a verdict is pending from this lane, for the tip or for a catch-up frame."""
        return self.fed is not None or self.has_seen(tree.tip.id)

    def frame(self, nodes: Iterable[tuple[TreeNode, bool]], keep: TreeNode) -> Frame:
        """Build a frame from (tree token, wants verdict) pairs, parents first, and assign their lane-local ids."""
        numbered = tuple(
            FrameNode(self._number(node.id), self._numbers[node.parent], node.token, wants_verdict)
            for node, wants_verdict in nodes
        )
        return Frame(numbered, keep=self._numbers[keep.id])

    def forget_dropped(self, tree: TokenTree) -> None:
        """Discard the ids of tokens that the tree has dropped, once they make up most of the mapping."""
        if len(self._numbers) <= 2 * len(tree) + 64:
            return
        self._numbers = {node: number for node, number in self._numbers.items() if node in tree}
        self._nodes = {number: node for node, number in self._numbers.items()}

    def _number(self, node: NodeId) -> NodeId:
        number = self._next
        self._next = NodeId(number + 1)
        self._numbers[node] = number
        self._nodes[number] = node
        return number
