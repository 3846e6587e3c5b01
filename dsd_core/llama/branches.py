"""A session's tree as the cache of llama.cpp sees it: which nodes were computed, and which are in the cache."""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field

from dsd_core.errors import OutOfCapacity, ProtocolError

ROOT = 0
"""The id of the empty prefix, which has no cell."""


@dataclass(slots=True, eq=False)
class Node:
    id: int
    parent: "Node | None"
    position: int
    number: int
    """How many nodes of the session came before it."""
    index: int = 0
    """Row in the frame that it came with."""
    is_asked: bool = False
    computed: bool = False
    cached: bool = False
    sequence: int | None = None
    """That it is the last node of."""
    row: "Row | None" = None
    """In the pass that is being planned."""
    children: "list[Node]" = field(default_factory=list)

    @property
    def above(self) -> "Node":
        assert self.parent is not None, "nothing is above the root"
        return self.parent

    @property
    def is_held(self) -> bool:
        """A node below it is cached, so it is in that one's sequences."""
        return any(child.cached for child in self.children)


@dataclass(slots=True, eq=False)
class Row:
    """A node to be computed, and the sequences that it is put into."""

    branches: "Branches"
    number: int
    """Of the node within its session: what it was made of is remembered by it."""
    index: int | None
    """Its row in the frame; None if it was computed before, and nobody asks for what comes out."""
    position: int
    is_asked: bool
    sequences: list[int]


@dataclass(frozen=True, slots=True)
class Arrival:
    """A session's new nodes. Parents come before their children."""

    branches: "Branches"
    nodes: Sequence[int]
    parents: Sequence[int]
    asked: Sequence[int]
    """Rows whose scores are wanted."""


class Branches:
    """A session's tree: at most `capacity` nodes, each in the cache or remembered."""

    def __init__(self, capacity: int) -> None:
        self.capacity = capacity
        self.root = Node(ROOT, None, position=-1, number=-1, computed=True, cached=True)
        self.nodes = {ROOT: self.root}
        self.highest = ROOT
        self.number = 0
        self.tips: dict[int, Node] = {}
        """The last node of each of its sequences."""
        self.parked: dict[int, Node] = {}
        """Sequences that no leaf needs, each with the last node of the prefix that it still holds."""
        self.waiting: list[Node] = []
        """Nodes that came and were not computed yet."""
        self.deepest = -1
        """Position that was reached."""
        self.guard: int | None = None
        """A sequence that holds all its nodes up to some position, where the cache needs one (`sequences.py`)."""
        self.unguarded: int | None = None
        """The position from which on it does not."""
        self.is_lost = False
        """A row hangs off a node that left the cache so long ago that nobody remembers what it was made of."""

    def check(self, nodes: Sequence[int], parents: Sequence[int]) -> None:
        """Raises ProtocolError or OutOfCapacity for nodes that cannot be added, and changes nothing."""
        if len(self.nodes) - 1 + len(nodes) > self.capacity:
            raise OutOfCapacity(f"the session reserved {self.capacity} nodes and needs more; reserve more when opening it")
        highest, new = self.highest, set()
        for node, parent in zip(nodes, parents, strict=True):
            if node <= highest:
                raise ProtocolError(f"node {node} comes after node {highest}; the ids of a session only grow")
            if parent not in self.nodes and parent not in new:
                raise ProtocolError(f"node {node} hangs off node {parent}, which is not there")
            highest = node
            new.add(node)

    def add(self, arrival: Arrival) -> None:
        self.is_lost = False
        asked = set(arrival.asked)
        for index, (node, parent_id) in enumerate(zip(arrival.nodes, arrival.parents, strict=True)):
            parent = self.nodes[parent_id]
            new = Node(node, parent, parent.position + 1, self.number, index, index in asked)
            parent.children.append(new)
            self.nodes[node] = new
            self.waiting.append(new)
            self.number += 1
            self.highest = node
            self.deepest = max(self.deepest, new.position)

    def begin(self, length: int, number: int) -> None:
        """A line of cached nodes, 1, 2, ..., is there from the start. `number` is that of the next node to come."""
        node = self.root
        for place in range(length):
            new = Node(place + 1, node, place, place, computed=True, cached=True)
            node.children.append(new)
            self.nodes[new.id] = node = new
        self.highest, self.deepest, self.number = length, length - 1, number

    def rename(self, line: Sequence[int]) -> None:
        """Nothing is left but a line of nodes, which are 1, 2, ... from now on."""
        nodes = [self.nodes[node] for node in line]
        for number, node in enumerate(nodes, 1):
            node.id = number
        self.nodes = {ROOT: self.root} | {node.id: node for node in nodes}
        self.highest = len(line)

    def end(self, sequence: int, node: Node) -> None:
        """Let a sequence end with a node that has none."""
        self.tips[sequence] = node
        node.sequence = sequence

    def changed(self, position: int) -> None:
        """Nodes came into the cache or left it, the first of them at this position."""
        self.unguarded = position if self.unguarded is None else min(position, self.unguarded)


def subtree(node: Node) -> Iterator[Node]:
    below = [node]
    while below:
        node = below.pop()
        yield node
        below += node.children


def sequence_through(node: Node) -> int:
    """One that holds a cached node."""
    while node.sequence is None:
        node = next(child for child in node.children if child.cached)
    return node.sequence


def common_ancestor(first: Node, second: Node) -> Node:
    """The deepest node on the paths of both."""
    while first is not second:
        if first.position > second.position:
            first = first.above
        else:
            second = second.above
    return first


def tail_of(tip: Node, stop: Node) -> list[Node]:
    """The nodes above `tip`, itself included and first, that are in no other leaf's sequence; not beyond `stop`."""
    tail = [tip]
    while tail[-1].above is not stop and sum(child.cached for child in tail[-1].above.children) == 1:
        tail.append(tail[-1].above)
    return tail


def is_awaited(tip: Node) -> bool:
    return any(not child.computed for child in tip.children)
