"""A session's token tree, recording which tokens have been computed and which are in llama.cpp's KV cache."""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field

from dsd_core.errors import OutOfCapacity, ProtocolError

ROOT = 0
"""The id of the token tree's root: the empty prefix, which has no KV cell."""


@dataclass(slots=True, eq=False)
class BranchToken:
    id: int
    parent: "BranchToken | None"
    position: int
    number: int
    """The token's arrival index within its session."""
    index: int = 0
    """The token's row in the frame that carried it."""
    is_asked: bool = False
    computed: bool = False
    cached: bool = False
    sequence: int | None = None
    """The llama.cpp sequence that ends at this token, if any."""
    row: "Row | None" = None
    """The token's row in the forward pass being planned, if any."""
    children: "list[BranchToken]" = field(default_factory=list)

    @property
    def above(self) -> "BranchToken":
        assert self.parent is not None, "the root has no parent"
        return self.parent

    @property
    def is_held(self) -> bool:
        """Whether a child is in the KV cache, so that the child's sequences also hold this token."""
        return any(child.cached for child in self.children)


@dataclass(slots=True, eq=False)
class Row:
    """A tree token scheduled for a forward pass, with the llama.cpp sequences that it joins."""

    branches: "SessionTree"
    number: int
    """The token's arrival index within its session, under which its input is saved for recomputation."""
    index: int | None
    """The token's row in its frame, or None if it is being recomputed and its output is discarded."""
    position: int
    is_asked: bool
    sequences: list[int]


@dataclass(slots=True)
class NewTokens:
    """The tree tokens that one frame adds to a session. Parents precede their children."""

    branches: "SessionTree"
    ids: Sequence[int]
    parents: Sequence[int]
    asked: Sequence[int]
    """Indices of the rows that need logits."""
    keep: int | None = None
    """The id of the deepest committed token, if known."""
    wants_verdicts: bool = False
    """Whether the pipeline's last span returns logits for the frame. It does not for the inner chunks of a prefill."""


class SessionTree:
    """A session's tree of at most `capacity` tokens, each either in the KV cache or recomputed on demand."""

    def __init__(self, capacity: int) -> None:
        self.capacity = capacity
        self.root = BranchToken(ROOT, None, position=-1, number=-1, computed=True, cached=True)
        self.tokens = {ROOT: self.root}
        self.highest = ROOT
        self.number = 0
        self.tips: dict[int, BranchToken] = {}
        """The last tree token of each of the session's sequences, by sequence id."""
        self.parked: dict[int, BranchToken] = {}
        """Sequences that no leaf needs, each mapped to the last token of the prefix that it still holds."""
        self.waiting: list[BranchToken] = []
        """Tree tokens that have arrived but have not been computed yet."""
        self.deepest = -1
        """The highest position that any token of the session has reached."""
        self.guard: int | None = None
        """The sequence that pins the session's KV cells under sliding-window attention (see `sequences.py`)."""
        self.unguarded: int | None = None
        """The first position at which the guard sequence is out of date, or None if it is current."""
        self.is_lost = False
        """Whether a new row descends from an evicted token whose input is no longer saved, so it cannot be computed."""

    def check(self, rows: Sequence[int], parents: Sequence[int]) -> None:
        """Validate new tree tokens without adding them. Raises ProtocolError or OutOfCapacity."""
        if len(self.tokens) - 1 + len(rows) > self.capacity:
            raise OutOfCapacity(f"the session reserved {self.capacity} tokens and needs more; reserve more when opening it")
        highest, new = self.highest, set()
        for token, parent in zip(rows, parents, strict=True):
            if token <= highest:
                raise ProtocolError(f"tree token {token} comes after {highest}; the ids of a session only grow")
            if parent not in self.tokens and parent not in new:
                raise ProtocolError(f"tree token {token} has the parent {parent}, which is not there")
            highest = token
            new.add(token)

    def has_cached(self, line: Sequence[int]) -> bool:
        return all(row in self.tokens and self.tokens[row].cached for row in line)

    def add(self, arrival: NewTokens) -> None:
        self.is_lost = False
        asked = set(arrival.asked)
        for index, (token, parent_id) in enumerate(zip(arrival.ids, arrival.parents, strict=True)):
            parent = self.tokens[parent_id]
            new = BranchToken(token, parent, parent.position + 1, self.number, index, index in asked)
            parent.children.append(new)
            self.tokens[token] = new
            self.waiting.append(new)
            self.number += 1
            self.highest = token
            self.deepest = max(self.deepest, new.position)

    def begin(self, length: int, number: int) -> None:
        """Start the tree with a cached prefix, with ids 1 to `length`. `number` is the next token's arrival index."""
        token = self.root
        for place in range(length):
            new = BranchToken(place + 1, token, place, place, computed=True, cached=True)
            token.children.append(new)
            self.tokens[new.id] = token = new
        self.highest, self.deepest, self.number = length, length - 1, number

    def rename(self, line: Sequence[int]) -> None:
        """Renumber the tokens of `line`, the only path left in the tree, as 1, 2, ..."""
        tokens = [self.tokens[row] for row in line]
        for number, token in enumerate(tokens, 1):
            token.id = number
        self.tokens = {ROOT: self.root} | {token.id: token for token in tokens}
        self.highest = len(line)

    def end(self, sequence: int, token: BranchToken) -> None:
        """Record that `sequence` ends at a tree token at which no other sequence ends."""
        self.tips[sequence] = token
        token.sequence = sequence

    def changed(self, position: int) -> None:
        """Mark the guard sequence as out of date from `position` on, after tokens entered or left the KV cache."""
        self.unguarded = position if self.unguarded is None else min(position, self.unguarded)


def subtree(token: BranchToken) -> Iterator[BranchToken]:
    below = [token]
    while below:
        token = below.pop()
        yield token
        below += token.children


def sequence_through(token: BranchToken) -> int:
    """Return a sequence that contains the given cached tree token."""
    while token.sequence is None:
        token = next(child for child in token.children if child.cached)
    return token.sequence


def common_ancestor(first: BranchToken, second: BranchToken) -> BranchToken:
    """Return the lowest common ancestor of two tree tokens."""
    while first is not second:
        if first.position > second.position:
            first = first.above
        else:
            second = second.above
    return first


def tail_of(tip: BranchToken, stop: BranchToken) -> list[BranchToken]:
    """Return `tip` and those of its ancestors below `stop` that no other cached leaf shares, deepest first."""
    tail = [tip]
    while tail[-1].above is not stop and sum(child.cached for child in tail[-1].above.children) == 1:
        tail.append(tail[-1].above)
    return tail


def is_awaited(tip: BranchToken) -> bool:
    return any(not child.computed for child in tip.children)
