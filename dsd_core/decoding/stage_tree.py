"""What one stage remembers of a session's tree: which nodes are alive, and which of them have keys and values.

    registered (queued) --place--> placed (takes memory) --keep--> freed
             \\______________________keep______________________________/

Laws:
1. A frame's nodes are registered first, then its `keep` is applied, both at arrival; memory is taken when it is computed.
2. `keep` frees every node that is neither its ancestor nor its descendant. A queued node that hangs off a freed one is skipped.
3. An unknown parent not above the highest id seen is stale, and its child is dropped; above it is a protocol error.
4. One node may be foreseen, and placed before it comes. Any other frame than that node alone frees it.
5. A pruned node and its descendants are never placed. Pruning may precede a node's arrival, and frees nothing: `keep` does.

How an engine keeps the nodes' keys and values is its own affair: it is told which are new, and which were freed.
"""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from itertools import repeat
from typing import cast

import numpy as np
from numpy.typing import NDArray

from dsd_core.decoding.frames import Frame, FrameNode
from dsd_core.decoding.ids import ROOT, NodeId, TokenId
from dsd_core.errors import OutOfCapacity, ProtocolError

MAX_EARLY_PRUNES = 1024
"""The most pruned nodes that are remembered before they arrive. Any more are computed in vain."""


@dataclass(slots=True)
class _Node:
    id: NodeId
    parent: NodeId
    token: TokenId
    position: int
    committed: bool = False
    placed: bool = False
    pruned: bool = False


@dataclass(frozen=True, slots=True)
class Placement:
    """The nodes of a frame that are still alive when it is computed, and what was freed since the one before."""

    rows: NDArray[np.int64]
    """[nodes] which of the frame's nodes are alive."""
    nodes: NDArray[np.int64]
    """[nodes] their ids."""
    parents: NDArray[np.int64]
    """[nodes]"""
    positions: NDArray[np.int64]
    """[nodes] depth in the tree."""
    freed: tuple[NodeId, ...]
    """Of those that were placed before."""
    keep: NodeId
    """What to tell the next stage: the frame's own keep, or, if that is gone by now, what is committed of what it knows."""


class StageTree:
    """The nodes of one session on one stage. Memory for `capacity` of them is promised, and never exceeded."""

    def __init__(self, capacity: int, read: Sequence[int] = ()) -> None:
        """Tokens that were `read` before are there: committed, with keys and values, as nodes 1, 2, ... in a line."""
        self.capacity = capacity
        self._nodes: dict[NodeId, _Node] = {ROOT: _Node(ROOT, ROOT, TokenId(0), position=-1, committed=True)}
        ids, tokens = cast(Sequence[NodeId], range(len(read) + 1)), cast(Sequence[TokenId], read)
        line = map(_Node, ids[1:], ids, tokens, ids, repeat(True), repeat(True))  # a turn's first token waits for this
        self._nodes.update(zip(ids[1:], line, strict=True))
        self._speculative: dict[NodeId, _Node] = {}
        self._highest = NodeId(len(read))
        self._keep = self._highest
        self._trunk = np.empty(0, dtype=np.int64)
        """Tokens down to the node that was kept when a path was last asked for ..."""
        self._trunk_end = ROOT
        """... and that node."""
        self._freed: list[NodeId] = []
        """That were placed, and that no placement has told of yet."""
        self._foreseen: FrameNode | None = None
        self._pruned_early: set[NodeId] = set()
        """Pruned nodes that have not arrived yet."""
        self.held = len(read)
        """Nodes that are placed and alive."""

    def __contains__(self, node: NodeId) -> bool:
        """It was registered, and no `keep` has freed it."""
        return node in self._nodes

    def register(self, frame: Frame) -> None:
        """Take note of an arriving frame. Raises ProtocolError or OutOfCapacity, and is then of no further use."""
        foreseen = self._take_foreseen(frame)
        for node in frame.nodes:
            self._check_id(node.id)
            self._highest = node.id
            if node is foreseen:
                break
            parent = self._nodes.get(node.parent)
            if parent is not None:
                self._add(_Node(node.id, node.parent, node.token, parent.position + 1, pruned=node.id in self._pruned_early))
            elif node.parent >= node.id:
                raise ProtocolError(f"node {node.id} names a parent, {node.parent}, that has not been sent")
        self._pruned_early = {node for node in self._pruned_early if node > self._highest}
        self._apply_keep(frame)
        if len(self._nodes) - 1 > self.capacity:
            raise OutOfCapacity(f"the session reserved {self.capacity} positions and needs more; reserve more when opening it")

    def prune(self, nodes: Iterable[NodeId]) -> None:
        """Skip these refuted drafts when their frames are placed. Committed and freed nodes are ignored."""
        for node in nodes:
            if node <= self._highest and node in self._speculative:
                self._speculative[node].pruned = True
            elif node > self._highest and len(self._pruned_early) < MAX_EARLY_PRUNES:
                self._pruned_early.add(node)

    def foresee(self, node: FrameNode) -> bool:
        """This node alone will be the next frame. False if it cannot be, or has no room."""
        parent = self._nodes.get(node.parent)
        if parent is None or node.id <= self._highest or len(self._nodes) > self.capacity:
            return False
        self._add(_Node(node.id, node.parent, node.token, parent.position + 1))
        self._foreseen = node
        return True

    def place(self, frame: Frame) -> Placement:
        """The nodes of a registered frame that are still alive (none: all were dropped), which hold memory from now on."""
        rows, nodes = list[int](), list[_Node]()
        for row, sent in enumerate(frame.nodes):
            if (node := self._nodes.get(sent.id)) is None:
                continue
            node.pruned |= self._nodes[node.parent].pruned
            if not node.pruned:
                node.placed = True
                rows.append(row)
                nodes.append(node)
        self.held += len(nodes)
        freed = tuple(self._freed) if rows else ()  # else nobody would hear of them
        del self._freed[: len(freed)]
        return Placement(
            rows=np.array(rows, dtype=np.int64),
            nodes=np.array([node.id for node in nodes], dtype=np.int64),
            parents=np.array([node.parent for node in nodes], dtype=np.int64),
            positions=np.array([node.position for node in nodes], dtype=np.int64),
            freed=freed,
            keep=self._keep_of(frame),
        )

    def line(self, end: NodeId | None = None) -> tuple[list[NodeId], NDArray[np.int64]]:
        """What there are keys and values for on the way to `end`, or to the kept node: nodes from the root's child on, and
        their tokens."""
        node = self._nodes.get(self._keep if end is None else end, self._nodes[self._keep])
        line: list[_Node] = []
        while node.id != ROOT:
            line.append(node)
            node = self._nodes[node.parent]
        placed = [node for node in reversed(line) if node.placed]
        return [node.id for node in placed], np.array([node.token for node in placed], dtype=np.int64)

    def path(self, node: NodeId) -> NDArray[np.int64]:
        """Token ids from the first to `node`'s own, for penalties on repetition."""
        tokens: list[int] = []
        while node != ROOT:
            tokens.append(self._nodes[node].token)
            node = self._nodes[node].parent
        return np.array(tokens[::-1], dtype=np.int64)

    def paths(self, nodes: Sequence[NodeId]) -> list[NDArray[np.int64]]:
        """The same for each of `nodes`. The committed tokens, which they share, are walked once: while they only grow, so are
        those of the frames before."""
        trunk = self._committed()
        return [self._from(trunk, node) for node in nodes]

    def _committed(self) -> NDArray[np.int64]:
        """Down to the kept node."""
        new: list[int] = []
        node = self._keep
        while node not in (ROOT, self._trunk_end):
            new.append(self._nodes[node].token)
            node = self._nodes[node].parent
        known = self._trunk if node == self._trunk_end else self._trunk[:0]
        self._trunk, self._trunk_end = np.concatenate((known, np.array(new[::-1], dtype=np.int64))), self._keep
        return self._trunk

    def _from(self, trunk: NDArray[np.int64], node: NodeId) -> NDArray[np.int64]:
        tail: list[int] = []
        while node not in (ROOT, self._keep):
            tail.append(self._nodes[node].token)
            node = self._nodes[node].parent
        return np.concatenate((trunk if node == self._keep else trunk[:0], np.array(tail[::-1], dtype=np.int64)))

    def _keep_of(self, frame: Frame) -> NodeId:
        latest = frame.nodes[-1].id if frame.nodes else frame.keep
        node = self._nodes.get(frame.keep, self._nodes[self._keep])
        while node.id > latest:
            node = self._nodes[node.parent]
        return node.id

    def _take_foreseen(self, frame: Frame) -> FrameNode | None:
        """The frame's only node, if that was foreseen."""
        foreseen, self._foreseen = self._foreseen, None
        if foreseen is None:
            return None
        if frame.nodes == (foreseen,):
            return frame.nodes[0]
        self._free(self._nodes[foreseen.id])
        return None

    def _check_id(self, node: NodeId) -> None:
        if node <= self._highest:
            raise ProtocolError(f"node {node} comes after node {self._highest}; the ids of a session only grow")

    def _add(self, node: _Node) -> None:
        self._nodes[node.id] = node
        self._speculative[node.id] = node

    def _apply_keep(self, frame: Frame) -> None:
        keep = frame.keep
        if keep not in self._nodes:
            if keep > self._highest:
                raise ProtocolError(f"keep names node {keep}, which has not been sent")
            raise ProtocolError(f"keep names node {keep}, which an earlier keep had freed")
        if keep == self._keep:  # what was there is related to it, so only what has come may not be
            return self._free_unrelated([node.id for node in frame.nodes if node.id in self._speculative])
        self._commit_down_to(keep)
        self._keep = keep
        self._free_unrelated(sorted(self._speculative))

    def _commit_down_to(self, keep: NodeId) -> None:
        """Mark the path to `keep` committed. When it leaves the old path, the old tail is speculative again."""
        node = self._nodes[keep]
        while not node.committed:
            node.committed = True
            self._speculative.pop(node.id)
            node = self._nodes[node.parent]
        fork, tail = node.id, self._nodes[self._keep]
        while tail.id != fork:
            tail.committed = False
            self._speculative[tail.id] = tail
            tail = self._nodes[tail.parent]

    def _free_unrelated(self, speculative: Iterable[NodeId]) -> None:
        """Of these, parents before children, all that do not descend from the kept node."""
        for node_id in speculative:
            node = self._speculative[node_id]
            if node.parent != self._keep and node.parent not in self._speculative:
                self._free(node)

    def _free(self, node: _Node) -> None:
        del self._nodes[node.id], self._speculative[node.id]
        if node.placed:
            self.held -= 1
            self._freed.append(node.id)

