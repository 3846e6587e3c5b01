"""A stage's view of a session's token tree: which tree tokens are alive, and which are in the KV cache.

    registered (queued) --place--> placed (uses KV slot) --keep--> freed
             \\______________________keep______________________________/

Invariants:
1. A frame's tokens are registered first, then its `keep` is applied, both at arrival; KV slots are used when it is computed.
2. `keep` frees every token that is neither its ancestor nor its descendant. A queued token below a freed one is skipped.
3. An unknown parent not above the highest id seen is stale, and its child is dropped; above it is a protocol error.
4. One token may be predicted, and placed before it arrives. Any frame other than that token alone frees it.
5. A pruned token and its descendants are never placed. Pruning may precede a token's arrival, and frees nothing: `keep` does.
6. A row has an image token exactly if its position lies in one of the session's images. A non-causal image, or its rest after a
   cached prefix, is a frame of its own.

The backend decides how to store the KV cache. It is only told which tree tokens are new and which were freed.
"""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from itertools import repeat
from typing import cast

import numpy as np
from numpy.typing import NDArray

from dsd_core.decoding.frames import Frame, FrameRow
from dsd_core.decoding.ids import ROOT, TokenId, TreeTokenId
from dsd_core.decoding.images import FIRST_IMAGE_TOKEN, NO_IMAGE, Embedding, Image, PlacedImages, image_indices
from dsd_core.errors import OutOfCapacity, ProtocolError

MAX_EARLY_PRUNES = 1024
"""The maximum number of pruned tree tokens that are remembered before they arrive. Any others are computed needlessly."""


@dataclass(slots=True)
class _Row:
    id: TreeTokenId
    parent: TreeTokenId
    token: TokenId
    position: int
    committed: bool = False
    placed: bool = False
    pruned: bool = False


@dataclass(slots=True)
class Placement:
    """The rows of a frame that are still alive when it is computed, and the tree tokens freed since the previous frame."""

    rows: NDArray[np.int64]
    """[rows] The indices of the live rows within the frame."""
    nodes: NDArray[np.int64]
    """[rows] The tree token id of each live row."""
    parents: NDArray[np.int64]
    """[rows] The id of each live row's parent."""
    positions: NDArray[np.int64]
    """[rows] The position of each live row, which is its depth in the tree."""
    freed: tuple[TreeTokenId, ...]
    """The previously placed tree tokens whose KV cache entries can be freed."""
    keep: TreeTokenId
    """The `keep` for the next stage: the frame's own or, if that was freed, the deepest committed token that stage knows."""
    images: PlacedImages | None = None


class StageTree:
    """The tree tokens of one session on one stage, limited to the reserved KV capacity of `capacity` tokens."""

    def __init__(self, capacity: int, read: Sequence[int] = (), images: tuple[Image, ...] = ()) -> None:
        """Start from the cached prefix `read`, whose tokens are committed, placed and numbered 1, 2, ..."""
        self.capacity = capacity
        self.images = images
        self._embeddings: dict[TreeTokenId, Embedding] = {}
        """The inputs of the image rows whose frames have not been placed yet."""
        self._rows: dict[TreeTokenId, _Row] = {ROOT: _Row(ROOT, ROOT, TokenId(0), position=-1, committed=True)}
        ids, tokens = cast(Sequence[TreeTokenId], range(len(read) + 1)), cast(Sequence[TokenId], read)
        line = map(_Row, ids[1:], ids, tokens, ids, repeat(True), repeat(True))  # must be fast: it adds to TTFT
        self._rows.update(zip(ids[1:], line, strict=True))
        self._speculative: dict[TreeTokenId, _Row] = {}
        self._highest = TreeTokenId(len(read))
        self._keep = self._highest
        self._trunk = np.empty(0, dtype=np.int64)
        """The committed tokens as of the latest call of `paths`."""
        self._trunk_end = ROOT
        """The id of the last tree token in `_trunk`."""
        self._freed: list[TreeTokenId] = []
        """Freed tree tokens that had KV cache entries and have not been reported in a placement yet."""
        self._foreseen: FrameRow | None = None
        self._pruned_early: set[TreeTokenId] = set()
        """Pruned tree tokens that have not arrived yet."""
        self.held = len(read)
        """The number of live tree tokens in the KV cache."""

    def __contains__(self, row: TreeTokenId) -> bool:
        """Return whether a tree token has been registered and not freed."""
        return row in self._rows

    def is_alive(self, row: TreeTokenId) -> bool:
        """Return whether a tree token may still be committed: it is not freed, and neither it nor an ancestor is pruned."""
        found = self._rows.get(row)
        while found is not None and not found.committed and not found.pruned:
            found = self._rows.get(found.parent)
        return found is not None and found.committed

    def register(self, frame: Frame, embeddings: NDArray[np.float32] | None = None) -> None:
        """Add an arriving frame's rows and apply its `keep`. After ProtocolError or OutOfCapacity the tree is unusable.

        On the first stage, `embeddings` has the inputs of the frame's image tokens, shape [image rows, width].
        """
        foreseen = self._take_foreseen(frame)
        for sent in frame.nodes:
            self._check_id(sent.id)
            self._highest = sent.id
            if sent is foreseen:
                break
            parent = self._rows.get(sent.parent)
            if parent is not None:
                self._add(_Row(sent.id, sent.parent, sent.token, parent.position + 1, pruned=sent.id in self._pruned_early))
            elif sent.parent >= sent.id:
                raise ProtocolError(f"tree token {sent.id} names a parent, {sent.parent}, that has not been sent")
        if self._pruned_early:
            self._pruned_early = {early for early in self._pruned_early if early > self._highest}
        self._apply_keep(frame)
        if self.images:
            self._check_images(frame)
        if embeddings is not None:
            ids = [row.id for row in frame.nodes if row.token >= FIRST_IMAGE_TOKEN]
            self._embeddings.update(zip(ids, embeddings, strict=True))
        if len(self._rows) - 1 > self.capacity:
            raise OutOfCapacity(f"the session reserved {self.capacity} positions and needs more; reserve more when opening it")

    def is_indivisible(self, frame: Frame) -> bool:
        """Return whether a registered frame is a non-causal image, which must not be split into chunks."""
        first = self._rows.get(frame.nodes[0].id) if self.images and frame.nodes else None
        if first is None or first.token < FIRST_IMAGE_TOKEN:
            return False
        return not self.images[int(image_indices(self.images, first.position))].is_causal

    def prune(self, rows: Iterable[TreeTokenId]) -> None:
        """Skip these refuted drafts when their frames are placed. Committed and freed tokens are ignored."""
        for row in rows:
            if row <= self._highest and row in self._speculative:
                self._speculative[row].pruned = True
            elif row > self._highest and len(self._pruned_early) < MAX_EARLY_PRUNES:
                self._pruned_early.add(row)

    def register_predicted(self, row: FrameRow) -> bool:
        """Register a row that is predicted to be the whole next frame. Return False if it is invalid or does not fit."""
        parent = self._rows.get(row.parent)
        if parent is None or row.id <= self._highest or len(self._rows) > self.capacity:
            return False
        self._add(_Row(row.id, row.parent, row.token, parent.position + 1))
        self._foreseen = row
        return True

    def place(self, frame: Frame) -> Placement:
        """Mark the live rows of a registered frame as occupying the KV cache, and return them. There may be none."""
        rows, tree_rows = list[int](), list[_Row]()
        for row, sent in enumerate(frame.nodes):
            if (tree_row := self._rows.get(sent.id)) is None:
                continue
            tree_row.pruned |= self._rows[tree_row.parent].pruned
            if not tree_row.pruned:
                tree_row.placed = True
                rows.append(row)
                tree_rows.append(tree_row)
        self.held += len(tree_rows)
        freed = tuple(self._freed) if rows else ()  # an empty placement never reaches the backend
        del self._freed[: len(freed)]
        return Placement(
            rows=np.array(rows, dtype=np.int64),
            nodes=np.array([tree_row.id for tree_row in tree_rows], dtype=np.int64),
            parents=np.array([tree_row.parent for tree_row in tree_rows], dtype=np.int64),
            positions=np.array([tree_row.position for tree_row in tree_rows], dtype=np.int64),
            freed=freed,
            keep=self.keep_of(frame),
            images=self._place_images(frame, tree_rows) if self.images else None,
        )

    def keep_of(self, frame: Frame) -> TreeTokenId:
        """Return the `keep` to forward with a frame or a part of one: the deepest committed token up to its last row."""
        latest = frame.nodes[-1].id if frame.nodes else frame.keep
        row = self._rows.get(frame.keep, self._rows[self._keep])
        while row.id > latest:
            row = self._rows[row.parent]
        return row.id

    def line(self, end: TreeTokenId | None = None) -> tuple[list[TreeTokenId], NDArray[np.int64]]:
        """Return the ids and tokens that are in the KV cache on the path from the root to `end` (by default, to `keep`)."""
        row = self._rows.get(self._keep if end is None else end, self._rows[self._keep])
        line: list[_Row] = []
        while row.id != ROOT:
            line.append(row)
            row = self._rows[row.parent]
        placed = [row for row in reversed(line) if row.placed]
        return [row.id for row in placed], np.array([row.token for row in placed], dtype=np.int64)

    def path(self, row: TreeTokenId) -> NDArray[np.int64]:
        """Return the token ids from the root to `row` inclusive, for repetition penalties."""
        tokens: list[int] = []
        while row != ROOT:
            tokens.append(self._rows[row].token)
            row = self._rows[row].parent
        return np.array(tokens[::-1], dtype=np.int64)

    def paths(self, rows: Sequence[TreeTokenId]) -> list[NDArray[np.int64]]:
        """Return the token ids from the root to each of `rows`. Their committed prefix is cached between calls."""
        trunk = self._committed()
        return [self._from(trunk, row) for row in rows]

    def _check_images(self, frame: Frame) -> None:
        rows = [self._rows[row.id] for row in frame.nodes if row.id in self._rows]
        positions = [row.position for row in rows]
        indices = image_indices(self.images, positions).tolist()
        for row, index in zip(rows, indices, strict=True):
            if (index == NO_IMAGE) != (row.token < FIRST_IMAGE_TOKEN):
                found, listed = ("an image", "none") if index == NO_IMAGE else ("a text", "an image")
                raise ProtocolError(f"position {row.position} has {found} token, but the session lists {listed} there")
        for image in (self.images[index] for index in set(indices) - {NO_IMAGE} if not self.images[index].is_causal):
            is_whole = positions == list(range(image.stop - len(frame.nodes), image.stop)) and positions[0] >= image.start
            if not is_whole or any(row.wants_verdict for row in frame.nodes):
                raise ProtocolError(f"the non-causal image at {image.start} must be a frame of its own, without verdicts")

    def _place_images(self, frame: Frame, live: Sequence[_Row]) -> PlacedImages:
        own = {row.id: self._embeddings.pop(row.id) for row in frame.nodes if row.id in self._embeddings}
        embeddings = {index: own[row.id] for index, row in enumerate(live) if row.id in own}
        return PlacedImages(self.images, embeddings, is_causal=not self.is_indivisible(frame))

    def _committed(self) -> NDArray[np.int64]:
        """Return the committed tokens, extending the cached array where possible."""
        new: list[int] = []
        row = self._keep
        while row not in (ROOT, self._trunk_end):
            new.append(self._rows[row].token)
            row = self._rows[row].parent
        known = self._trunk if row == self._trunk_end else self._trunk[:0]
        self._trunk, self._trunk_end = np.concatenate((known, np.array(new[::-1], dtype=np.int64))), self._keep
        return self._trunk

    def _from(self, trunk: NDArray[np.int64], row: TreeTokenId) -> NDArray[np.int64]:
        tail: list[int] = []
        while row not in (ROOT, self._keep):
            tail.append(self._rows[row].token)
            row = self._rows[row].parent
        return np.concatenate((trunk if row == self._keep else trunk[:0], np.array(tail[::-1], dtype=np.int64)))

    def _take_foreseen(self, frame: Frame) -> FrameRow | None:
        """Return the frame's only row if it is the predicted one. Otherwise free the prediction and return None."""
        foreseen, self._foreseen = self._foreseen, None
        if foreseen is None:
            return None
        if frame.nodes == (foreseen,):
            return frame.nodes[0]
        self._free(self._rows[foreseen.id])
        return None

    def _check_id(self, row: TreeTokenId) -> None:
        if row <= self._highest:
            raise ProtocolError(f"tree token {row} comes after tree token {self._highest}; the ids of a session only grow")

    def _add(self, row: _Row) -> None:
        self._rows[row.id] = row
        self._speculative[row.id] = row

    def _apply_keep(self, frame: Frame) -> None:
        keep = frame.keep
        if keep not in self._rows:
            if keep > self._highest:
                raise ProtocolError(f"keep names tree token {keep}, which has not been sent")
            raise ProtocolError(f"keep names tree token {keep}, which an earlier keep had freed")
        if keep == self._keep:  # only the new rows can be unrelated to an unchanged `keep`
            return self._free_unrelated([row.id for row in frame.nodes if row.id in self._speculative])
        self._commit_down_to(keep)
        self._keep = keep
        self._free_unrelated(sorted(self._speculative))

    def _commit_down_to(self, keep: TreeTokenId) -> None:
        """Mark the path to `keep` committed. When it leaves the old path, the old tail is speculative again."""
        row = self._rows[keep]
        while not row.committed:
            row.committed = True
            self._speculative.pop(row.id)
            row = self._rows[row.parent]
        fork, tail = row.id, self._rows[self._keep]
        while tail.id != fork:
            tail.committed = False
            self._speculative[tail.id] = tail
            tail = self._rows[tail.parent]

    def _free_unrelated(self, speculative: Iterable[TreeTokenId]) -> None:
        """Free the given tree tokens that do not descend from `keep`. Parents must precede their children."""
        for node_id in speculative:
            row = self._speculative[node_id]
            if row.parent != self._keep and row.parent not in self._speculative:
                self._free(row)

    def _free(self, row: _Row) -> None:
        del self._rows[row.id], self._speculative[row.id]
        if row.placed:
            self.held -= 1
            self._freed.append(row.id)

