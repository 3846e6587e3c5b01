"""A session's token tree, recording which tokens have been computed and which are in llama.cpp's KV cache.

Committed tokens that are cached, and have no siblings, move into the trunk. All other tokens are linked objects that descend
from the trunk's last token, the base. A token of the trunk has no `parent`, and is identified by its position.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from itertools import pairwise

from dsd_core.errors import OutOfCapacity, ProtocolError
from dsd_core.speculation.compact_tree import CompactTree
from dsd_core.speculation.prefix import Integers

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
        assert self.parent is not None, "the token is not in the trunk"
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
    is_late: bool = False
    """Whether the inputs may never come, so that the pass may have to be taken back."""


class BranchTokens(CompactTree[BranchToken]):
    """A session's tokens by id. The trunk holds their arrival indices."""

    def __init__(self) -> None:
        super().__init__()
        self.base = self._trunk_token(-1)

    def at(self, position: int) -> BranchToken:
        if position == self.base.position:
            return self.base
        token = self._trunk_token(position)
        token.children.append(self.base)  # Walks down the tree skip the rest of the trunk.
        return token

    def holds(self, token: BranchToken) -> bool:
        """Return whether a token has not been removed. In the trunk it may have been renamed since."""
        if token.position > self.base.position:
            return self.objects.get(token.id) is token
        return token.position < 0 or self.trunk_values[token.position] == token.number

    def ancestor_at(self, token: BranchToken, length: int) -> BranchToken:
        """Return the end of the first `length` tokens on the path to `token`, or `token` itself if the path is shorter."""
        while token.position >= length:
            token = token.parent or self.at(length - 1)
        return token

    def numbers(self, line: Sequence[int]) -> Sequence[int]:
        """Return the arrival indices of a path from the root."""
        numbers = self.trunk_values[: len(line)]
        numbers.extend([self.objects[row].number for row in line[len(numbers) :]])
        return numbers

    def fold(self, last: int) -> None:
        """Move cached tokens without siblings into the trunk, up to the id `last`."""
        while len(self.base.children) == 1 and (child := self.base.children[0]).cached and child.id <= last:
            self.move_to_trunk(child.id, child.number)
            self.base.children, child.parent, self.base = [], None, child

    def unfold(self, length: int) -> list[BranchToken]:
        """Turn the trunk's tokens from position `length` on into objects. Return the new base, followed by them."""
        chain = [*map(self._trunk_token, range(length - 1, self.base.position)), self.base]
        for parent, child in pairwise(chain):
            parent.children, child.parent = [child], parent
        self.objects = {token.id: token for token in chain[1:]} | self.objects
        self.truncate_trunk(length)
        self.base = chain[0]
        return chain

    def remove(self, token: BranchToken) -> tuple[BranchToken, list[BranchToken]]:
        """Remove a token and its descendants. Return its parent, and the removed tokens from the base on."""
        if token.parent is None:
            gone = list(subtree(self.base))
            self.objects.clear()
            self.truncate_trunk(token.position)
            self.base = self._trunk_token(token.position - 1)
            return self.base, gone
        token.parent.children.remove(token)
        return token.parent, [self.objects.pop(each.id) for each in subtree(token)]

    def reset(self, values: Integers) -> None:
        super().reset(values)
        self.base = self._trunk_token(len(values) - 1)

    def renumber(self) -> None:
        """Give the trunk, which must be the whole tree, the ids 1, 2, ..."""
        assert not self.objects, "a cached prefix is a single path"
        super().reset(self.trunk_values)
        self.base.id = len(self.trunk_ids)

    def _parent_id(self, token: BranchToken) -> int:
        return token.above.id

    def _trunk_token(self, position: int) -> BranchToken:
        number = self.trunk_values[position] if position >= 0 else -1
        return BranchToken(self.id_at(position), None, position, number, computed=True, cached=True)


class SessionTree:
    """A session's tree of at most `capacity` tokens, each either in the KV cache or recomputed on demand."""

    def __init__(self, capacity: int) -> None:
        self.capacity = capacity
        self.tokens = BranchTokens()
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

    @property
    def base(self) -> BranchToken:
        """The trunk's last token, or the root. Every sequence that ends at a leaf holds it."""
        return self.tokens.base

    def check(self, rows: Sequence[int], parents: Sequence[int]) -> None:
        """Validate new tree tokens without adding them. Raises ProtocolError or OutOfCapacity."""
        if len(self.tokens) - 1 + len(rows) > self.capacity:
            raise OutOfCapacity(f"the session reserved {self.capacity} tokens and needs more", "reserve more when opening it")
        highest, new = self.highest, set()
        for token, parent in zip(rows, parents, strict=True):
            if token <= highest:
                raise ProtocolError(f"tree token {token} comes after {highest}", "the ids of a session only grow")
            if parent not in new and parent not in self.tokens:
                raise ProtocolError(f"tree token {token} has the parent {parent}, which is not there")
            highest = token
            new.add(token)

    def has_cached(self, line: Sequence[int]) -> bool:
        """Return whether a path from the root is in the KV cache. The ancestors of a cached token always are."""
        last = self.tokens.get(line[-1] if line else ROOT)
        return last is not None and last.cached and last.position + 1 == len(line)

    def to_free(self, rows: Iterable[int]) -> Iterator[BranchToken]:
        """Yield the tokens of `rows` that still exist, parents first. The caller removes each with its descendants."""
        for row in sorted(rows):
            if row != ROOT and (token := self.tokens.get(row)) is not None:
                yield token
                if token.parent is None:  # All later tokens descended from it.
                    return

    def remove(self, token: BranchToken) -> tuple[BranchToken, list[BranchToken]]:
        """Remove a token and its descendants. Return its parent, and the removed tokens from the base on."""
        parent, removed = self.tokens.remove(token)
        ids = {each.id for each in removed}
        while self.highest in ids and self.highest >= token.id:  # The ids of a frame that was computed ahead may be reused.
            self.highest -= 1
        return parent, removed

    def add(self, arrival: NewTokens) -> None:
        first_parent = min(arrival.parents, default=self.base.id)
        if first_parent < self.base.id:
            self._unfold(self.tokens[first_parent].position + 1)
        elif arrival.keep is not None:
            self._fold(min(arrival.keep, first_parent))
        self.is_lost = False
        asked = set(arrival.asked)
        for index, (token, parent_id) in enumerate(zip(arrival.ids, arrival.parents, strict=True)):
            parent = self.tokens[parent_id]
            new = BranchToken(token, parent, parent.position + 1, self.number, index, index in asked)
            parent.children.append(new)
            self.tokens.objects[token] = new
            self.waiting.append(new)
            self.number += 1
            self.highest = token
            self.deepest = max(self.deepest, new.position)

    def begin(self, length: int, number: int) -> None:
        """Start the tree with a cached prefix, with ids 1 to `length`. `number` is the next token's arrival index."""
        self.tokens.reset(range(length))
        self.highest, self.deepest, self.number = length, length - 1, number

    def rename(self, line: Sequence[int]) -> None:
        """Renumber the tokens of `line`, the only path left in the tree, as 1, 2, ..."""
        self._fold(line[-1] if line else ROOT)
        self.tokens.renumber()
        self.highest = len(line)

    def end(self, sequence: int, token: BranchToken) -> None:
        """Record that `sequence` ends at a tree token at which no other sequence ends."""
        self.tips[sequence] = token
        token.sequence = sequence

    def changed(self, position: int) -> None:
        """Mark the guard sequence as out of date from `position` on, after tokens entered or left the KV cache."""
        self.unguarded = position if self.unguarded is None else min(position, self.unguarded)

    def _fold(self, last: int) -> None:
        self.tokens.fold(last)

    def _unfold(self, length: int) -> None:
        """Shorten the trunk to `length` tokens, so that a branch can start there beside the old path."""
        unfolded = {token.number: token for token in self.tokens.unfold(length)}
        self._relink(lambda token: unfolded.get(token.number, token))

    def _relink(self, current: Callable[[BranchToken], BranchToken]) -> None:
        """Replace the references to tokens that have left the trunk."""
        self.parked = {sequence: current(last) for sequence, last in self.parked.items()}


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
            first, second = second, first
        if second.parent is None:  # Both are in the trunk.
            break
        second = second.parent
    return first


def is_on_path(token: BranchToken, end: BranchToken) -> bool:
    """Return whether `token` is `end` or one of its ancestors."""
    while end.position > token.position and (parent := end.parent) is not None:
        end = parent
    return end is token or (end.parent is None and token.position <= end.position)


def tail_of(tip: BranchToken, stop: BranchToken) -> list[BranchToken]:
    """Return `tip` and those of its ancestors below `stop` that no other cached leaf shares, deepest first."""
    tail = [tip]
    while tail[-1].above is not stop and sum(child.cached for child in tail[-1].above.children) == 1:
        tail.append(tail[-1].above)
    return tail


def is_awaited(tip: BranchToken) -> bool:
    return any(not child.computed for child in tip.children)
