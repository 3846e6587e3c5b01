"""Tracks the contents of a draft model's KV cache: a stage tree that is addressed by tokens instead of ids.

    trunk (committed) -> end of the trunk -> drafts, in branches

When the trunk grows, branches that do not descend from its end are freed, as `keep` does at a stage. Tokens removed by a
rewind become an ordinary branch, which is reused or freed by the next `keep`.
"""

from collections.abc import Iterator, MutableSequence, Sequence

from dsd_core.speculation.drafting.belief import Belief
from dsd_core.speculation.drafting.contexts import Contexts
from dsd_core.speculation.frames import Frame, FrameRow
from dsd_core.speculation.ids import TokenId, TreeTokenId
from dsd_core.speculation.prefix import common_prefix, packed
from dsd_core.speculation.stage_tree import Placement, StageTree

CHUNK = 256
"""The draft model's prefill chunk size, in tokens. Twice the size is no faster, and cancellation is checked between chunks."""


class DraftTree:
    """A draft model's token tree for one session, with `capacity` KV slots and a context length of `positions`.

    Call `enter`, compute each frame from `frames`, and `remember` the result of every row that wants a verdict. `beliefs`
    then returns the predictions for the entered contexts.
    """

    def __init__(self, capacity: int, positions: int, cached: Sequence[TokenId] = ()) -> None:
        """Start from the prefix `cached`, whose tokens are in the KV cache under the ids 1, 2, ..."""
        self.stage = StageTree(capacity, cached)
        self._positions = positions
        self._trunk = packed(cached)
        self._followed = cached
        """The trunk as the caller passed it, which makes the next prefix comparison cheap."""
        self._path: MutableSequence[TreeTokenId] = packed(range(len(cached) + 1))
        """The id of the last tree token of each trunk prefix, indexed by prefix length."""
        self._children: dict[tuple[TreeTokenId, TokenId], TreeTokenId] = {}
        """The tree tokens below the end of the trunk, keyed by (parent, token)."""
        self._beliefs: dict[TreeTokenId, Belief] = {}
        self._pending: dict[TreeTokenId, tuple[TreeTokenId, TokenId]] = {}
        """The tree tokens that are still to be computed, each with its parent and token."""
        self._ends: list[TreeTokenId | None] = []
        self._next_id = TreeTokenId(len(cached) + 1)

    def next_chunk(self, trunk: Sequence[TokenId]) -> Sequence[TokenId]:
        """Return `trunk` up to the end of its next chunk of new tokens, or nothing if that chunk is its last."""
        stop = common_prefix(self._followed, trunk) + CHUNK
        return trunk[:stop] if stop < len(trunk) else ()

    def enter(self, contexts: Contexts) -> list[tuple[Belief, TokenId]]:
        """Set the contexts to draft after. Return (prediction, committed token) for the positions committed since the last
        call."""
        if not 0 < len(contexts.trunk) <= min(self.stage.capacity, self._positions):
            self._ends = [None] * len(contexts.tails)
            return []
        decided = self._follow(contexts.trunk, read_end=() in contexts.tails)
        self._ends = [self._end_of(tail) for tail in contexts.tails]
        return decided

    @property
    def fits_one_frame(self) -> bool:
        return len(self._pending) <= CHUNK

    def frames(self) -> Iterator[tuple[Frame, Placement]]:
        """Yield the frames to compute, in order. The rows at which a context ends want a verdict."""
        rows = [FrameRow(row, parent, token, row in self._ends) for row, (parent, token) in self._pending.items()]
        self._pending = {}
        for start in range(0, len(rows), CHUNK):
            part = tuple(rows[start : start + CHUNK])
            frame = Frame(part, self._keep(part))
            self.stage.register(frame)
            yield frame, self.stage.place(frame)

    def remember(self, row: TreeTokenId, belief: Belief) -> None:
        """Cache the prediction after a tree token, so that it is not computed again."""
        self._beliefs[row] = belief

    def beliefs(self) -> Sequence[Belief | None]:
        """Return the prediction for each entered context, or None for one that exceeds the KV capacity or context length."""
        return [None if end is None else self._beliefs[end] for end in self._ends]

    # -- the trunk -----------------------------------------------------------------------------------------------------

    def _follow(self, trunk: Sequence[TokenId], *, read_end: bool) -> list[tuple[Belief, TokenId]]:
        common = common_prefix(self._followed, trunk)
        self._followed = trunk
        self._rewind(common)
        decided = self._grow(trunk)
        if common < len(trunk):
            self._forget_freed()
        if read_end and self._path[-1] not in self._pending and self._path[-1] not in self._beliefs:
            self._recompute_end()
        return decided

    def _rewind(self, length: int) -> None:
        for depth in range(length, len(self._trunk)):
            self._children[self._path[depth], self._trunk[depth]] = self._path[depth + 1]
        if length < len(self._trunk):
            del self._trunk[length:], self._path[length + 1 :]
            self.stage.register(Frame((), self._path[-1]))

    def _grow(self, trunk: Sequence[TokenId]) -> list[tuple[Belief, TokenId]]:
        decided = []
        for token in trunk[len(self._trunk) :]:
            end = self._path[-1]
            if end in self._beliefs:
                decided.append((self._beliefs[end], token))
            child = self._children.get((end, token))
            self._trunk.append(token)
            self._path.append(self._add(end, token) if child is None else child)
        return decided

    def _forget_freed(self) -> None:
        """Drop all branches that do not descend from the trunk's end. An end that is not computed yet has none."""
        end = self._path[-1]
        if end in self._pending:
            self._children = {}
        else:
            self.stage.register(Frame((), end))
            self._children = {place: row for place, row in self._children.items() if row in self.stage and place[0] >= end}
        self._beliefs = {row: self._beliefs[row] for row in (end, *self._children.values()) if row in self._beliefs}

    def _recompute_end(self) -> None:
        """Schedule the trunk's last token for recomputation: it is in the KV cache, but its logits were not kept."""
        self._path.pop()
        self._path.append(self._add(self._path[-1], self._trunk[-1]))
        self._children = {}

    # -- below it ------------------------------------------------------------------------------------------------------

    def _end_of(self, tail: tuple[TokenId, ...]) -> TreeTokenId | None:
        row, known = self._path[-1], 0
        while known < len(tail) and (child := self._children.get((row, tail[known]))) is not None:
            parent, row, known = row, child, known + 1
        if known == len(tail):
            if row in self._beliefs or row in self._pending:
                return row
            row, known = parent, known - 1
        if len(tail) - known > self._free_slots() or len(self._trunk) + len(tail) > self._positions:
            return None
        for token in tail[known:]:
            self._children[row, token] = row = self._add(row, token)
        return row

    def _add(self, parent: TreeTokenId, token: TokenId) -> TreeTokenId:
        row = self._next_id
        self._next_id = TreeTokenId(row + 1)
        self._pending[row] = parent, token
        return row

    def _free_slots(self) -> int:
        """Return the KV slots left after all pending tokens are placed. A new trunk end frees all older branches."""
        if self._path[-1] in self._pending:
            return self.stage.capacity - len(self._trunk) - sum(row > self._path[-1] for row in self._pending)
        return self.stage.capacity - self.stage.held - len(self._pending)

    def _keep(self, part: Sequence[FrameRow]) -> TreeTokenId:
        """Return the deepest trunk token that the stage tree has once `part` is registered."""
        end = self._path[-1]
        return max((row.id for row in part if row.id <= end), default=end)
