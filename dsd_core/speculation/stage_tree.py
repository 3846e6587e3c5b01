"""A stage's view of a session's token tree: which tree tokens are alive, and which are in the KV cache.

    registered (queued) --place--> placed (uses KV slot) --keep--> freed
             \\______________________keep______________________________/

Invariants:
1. A frame's tokens are registered first, then its `keep` is applied, both at arrival; KV slots are used when it is computed.
2. `keep` frees every token that is neither its ancestor nor its descendant. A queued token below a freed one is skipped.
3. An unknown parent not above the highest id seen is stale, and its child is dropped; above it is a protocol error.
4. One frame may be predicted, and placed before it arrives. Any other frame frees it.
5. A pruned token and its descendants are never placed. Pruning may precede a token's arrival, and frees nothing: `keep` does.
   If a frame `skips_refuted`, the last stage itself prunes the drafts in it that its earlier verdicts refute.
6. A row has an image token exactly if its position lies in one of the session's images. A non-causal image, or its rest after a
   cached prefix, is a frame of its own.

The backend decides how to store the KV cache. It is only told which tree tokens are new and which were freed.
"""

from bisect import bisect_right
from collections.abc import Iterable, Sequence
from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray

from dsd_core.errors import OutOfCapacity, ProtocolError
from dsd_core.speculation.compact_tree import CompactTree
from dsd_core.speculation.frames import Frame, FrameRow, Verdict
from dsd_core.speculation.ids import TokenId, TreeTokenId
from dsd_core.speculation.images import FIRST_IMAGE_TOKEN, NO_IMAGE, Embedding, Image, PlacedImages, image_indices
from dsd_core.speculation.prefix import Integers
from dsd_core.speculation.sampling.history import History

MAX_EARLY_PRUNES = 1024
"""The maximum number of pruned tree tokens that are remembered before they arrive. Any others are computed needlessly."""


@dataclass(slots=True)
class _Row:
    id: TreeTokenId
    parent: TreeTokenId
    token: TokenId
    position: int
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


class StageTree(CompactTree[_Row]):
    """The tree tokens of one session on one stage, limited to the reserved KV capacity of `capacity` tokens.

    The trunk is the path to `keep`, and holds vocabulary ids.
    """

    def __init__(self, capacity: int, read: Integers = (), images: tuple[Image, ...] = ()) -> None:
        """Start from the cached prefix `read`, whose tokens are committed, placed and numbered 1, 2, ..."""
        super().__init__()
        self.reset(read)
        self.capacity = capacity
        self.images = images
        self._embeddings: dict[TreeTokenId, Embedding] = {}
        """The inputs of the image rows whose frames have not been placed yet."""
        self._highest = TreeTokenId(len(read))
        self._keep = self._highest
        self._placed = len(read)
        """The number of the trunk's tokens that are placed."""
        self._first_pruned: int | None = None
        """The position of the first token that was committed although it had been pruned."""
        self._history = History()
        """The committed tokens as of the latest call of `paths`."""
        self._freed: list[TreeTokenId] = []
        """Freed tree tokens that had KV cache entries and have not been reported in a placement yet."""
        self._reported: tuple[TreeTokenId, ...] = ()
        """The freed tree tokens of the latest placement."""
        self._foreseen: tuple[FrameRow, ...] = ()
        self._pruned_early: set[TreeTokenId] = set()
        """Pruned tree tokens that have not arrived yet."""
        self._choices: dict[TreeTokenId, TokenId] = {}
        """The target's choice after each live tree token from `keep` on that has a verdict. Only the last stage has any."""
        self.held = len(read)
        """The number of live tree tokens in the KV cache."""

    def at(self, position: int) -> _Row:
        token = self.trunk_values[position] if position >= 0 else TokenId(0)
        is_pruned = self._first_pruned is not None and position >= self._first_pruned
        return _Row(self.id_at(position), self.id_at(position - 1), token, position, position < self._placed, is_pruned)

    def is_alive(self, row: TreeTokenId) -> bool:
        """Return whether a tree token may still be committed: it is not freed, and neither it nor an ancestor is pruned."""
        while (draft := self.objects.get(row)) is not None and not draft.pruned:
            row = draft.parent
        return self.trunk_position(row) is not None

    def register(self, frame: Frame, embeddings: NDArray[np.float32] | None = None) -> None:
        """Add an arriving frame's rows and apply its `keep`. After ProtocolError or OutOfCapacity the tree is unusable.

        On the first stage, `embeddings` has the inputs of the frame's image tokens, shape [image rows, width].
        """
        is_foreseen = self._take_foreseen(frame)
        for sent in frame.nodes:
            self._check_id(sent.id)
            self._highest = sent.id
            if is_foreseen:
                continue
            parent = self.get(sent.parent)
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
        if len(self) - 1 > self.capacity:
            raise OutOfCapacity(
                f"the session reserved {self.capacity} positions and needs more", "reserve more when opening it"
            )

    def is_indivisible(self, frame: Frame) -> bool:
        """Return whether a registered frame is a non-causal image, which must not be split into chunks."""
        first = self.get(frame.nodes[0].id) if self.images and frame.nodes else None
        if first is None or first.token < FIRST_IMAGE_TOKEN:
            return False
        return not self.images[int(image_indices(self.images, first.position))].is_causal

    def prune(self, rows: Iterable[TreeTokenId]) -> None:
        """Skip these refuted drafts when their frames are placed. Committed and freed tokens are ignored."""
        for row in rows:
            if row <= self._highest and row in self.objects:
                self.objects[row].pruned = True
            elif row > self._highest and len(self._pruned_early) < MAX_EARLY_PRUNES:
                self._pruned_early.add(row)

    def note_verdicts(self, verdicts: Iterable[Verdict]) -> None:
        """Remember this stage's choices. The client's pruning comes a round trip later, when the next pass has begun."""
        self._choices = {row: choice for row, choice in self._choices.items() if row == self._keep or row in self.objects}
        self._choices.update((verdict.node, verdict.choice) for verdict in verdicts)

    def register_predicted(self, row: FrameRow, *drafts: FrameRow) -> bool:
        """Register a chain that is predicted to be the whole next frame. Return False if it is invalid or does not fit."""
        parent = self.get(row.parent)
        if parent is None or row.id <= self._highest or len(self) + len(drafts) > self.capacity:
            return False
        self._foreseen = row, *drafts
        for position, each in enumerate(self._foreseen, start=parent.position + 1):
            self._add(_Row(each.id, each.parent, each.token, position))
        return True

    def fill_predicted(self, frame: Frame) -> None:
        """Replace the placeholders of the predicted frame by the tokens of `frame`, which has the same shape."""
        self._foreseen = frame.nodes
        for row in frame.nodes:
            self.objects[row.id].token = row.token

    def drop_predicted(self, *, was_computed: bool) -> None:
        """Free the predicted frame. Unless it `was_computed`, its placement is undone, and the next one frees as much."""
        rows = [self.objects[row.id] for row in self._foreseen]
        if not was_computed and any(row.placed for row in rows):
            self._freed += self._reported
            for row in rows:
                self.held -= row.placed
                row.placed = False
        self._free_foreseen()

    def place(self, frame: Frame) -> Placement:
        """Mark the live rows of a registered frame as occupying the KV cache, and return them. There may be none."""
        tree_rows, columns = [], []
        for row, sent in enumerate(frame.nodes):
            if (tree_row := self.get(sent.id)) is None:
                continue
            if sent.id in self.objects:
                parent = self.objects.get(sent.parent)
                tree_row.pruned |= parent.pruned if parent else self._first_pruned is not None
                if frame.skips_refuted and sent.id > frame.keep:
                    tree_row.pruned |= self._choices.get(sent.parent, sent.token) != sent.token
            elif not tree_row.pruned:
                self._placed = tree_row.position + 1
            if not tree_row.pruned:
                tree_row.placed = True
                tree_rows.append(tree_row)
                columns += [row, tree_row.id, tree_row.parent, tree_row.position]
        self.held += len(tree_rows)
        freed = tuple(self._freed) if tree_rows else ()  # an empty placement never reaches the backend
        del self._freed[: len(freed)]
        self._reported = freed
        table = np.array(columns, np.int64).reshape(-1, 4).T.copy()
        images = self._place_images(frame, tree_rows) if self.images else None
        return Placement(table[0], table[1], table[2], table[3], freed, self.keep_of(frame), images)

    def keep_of(self, frame: Frame) -> TreeTokenId:
        """Return the `keep` to forward with a frame or a part of one: the deepest committed token up to its last row."""
        latest = frame.nodes[-1].id if frame.nodes else frame.keep
        keep = frame.keep if frame.keep in self else self._keep
        while keep > latest and keep in self.objects:
            keep = self.objects[keep].parent
        return keep if keep <= latest else self.id_at(bisect_right(self.trunk_ids, latest) - 1)

    def line(self, end: TreeTokenId | None = None) -> tuple[Sequence[TreeTokenId], NDArray[np.int64]]:
        """Return the ids and tokens that are in the KV cache on the path from the root to `end` (by default, to `keep`)."""
        length, drafts = self.split_path(end if end is not None and end in self else self._keep)
        length = min(length, self._placed)
        ids, tokens = self.trunk_ids[:length], self.trunk_values[:length]
        ids.extend(row.id for row in drafts if row.placed)
        tokens.extend(row.token for row in drafts if row.placed)
        return ids, np.asarray(tokens, np.int64)

    def path(self, row: TreeTokenId) -> NDArray[np.int64]:
        """Return a copy of the token ids from the root to `row` inclusive."""
        return self.paths([row])[0][:]

    def paths(self, rows: Sequence[TreeTokenId]) -> list[History]:
        """Return the token ids from the root to each of `rows` inclusive, without copying their common prefix."""
        histories: dict[TreeTokenId, History] = {}
        for row in rows:
            draft = self.objects.get(row)
            if draft is not None and draft.parent in histories:
                histories[row] = histories[draft.parent].with_drafts([draft.token])
            else:
                histories[row] = self._history_of(row)
        return [histories[row] for row in rows]

    def _history_of(self, row: TreeTokenId) -> History:
        length, drafts = self.split_path(row)
        if length != (known := len(self._history)):
            kept = min(length, known)
            self._history = self._history.continued(kept, self.trunk_values[kept:length])
        return self._history.with_drafts([draft.token for draft in drafts]) if drafts else self._history

    def _parent_id(self, token: _Row) -> int:
        return token.parent

    def _check_images(self, frame: Frame) -> None:
        rows = [self[row.id] for row in frame.nodes if row.id in self]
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

    def _take_foreseen(self, frame: Frame) -> bool:
        """Return whether the frame is the predicted one. Otherwise free the prediction."""
        if self._foreseen and frame.nodes == self._foreseen:
            self._foreseen = ()
            return True
        self._free_foreseen()
        return False

    def _free_foreseen(self) -> None:
        for row in self._foreseen:
            self._free(self[row.id])
        self._foreseen = ()

    def _check_id(self, row: TreeTokenId) -> None:
        if row <= self._highest:
            raise ProtocolError(f"tree token {row} comes after tree token {self._highest}", "the ids of a session only grow")

    def _add(self, row: _Row) -> None:
        self.objects[row.id] = row

    def _apply_keep(self, frame: Frame) -> None:
        keep = frame.keep
        if keep not in self:
            if keep > self._highest:
                raise ProtocolError(f"keep names tree token {keep}, which has not been sent")
            raise ProtocolError(f"keep names tree token {keep}, which an earlier keep had freed")
        if keep == self._keep:  # only the new rows can be unrelated to an unchanged `keep`
            return self._free_unrelated([row.id for row in frame.nodes if row.id in self.objects])
        self._commit_down_to(keep)
        self._keep = keep
        self._free_unrelated(list(self.objects))

    def _commit_down_to(self, keep: TreeTokenId) -> None:
        """Make the path to `keep` the trunk. The old trunk's rest is freed, or speculative again if it lies below `keep`."""
        fork, drafts = self.split_path(keep)
        if fork < len(self.trunk_ids):
            if drafts:
                freed = self.trunk_ids[fork : self._placed]
                self._freed += freed
                self.held -= len(freed)
            else:
                self.objects = {row.id: row for row in map(self.at, range(fork, len(self.trunk_ids)))} | self.objects
            self.truncate_trunk(fork)
            self._placed, self._history = min(self._placed, fork), History()
            if self._first_pruned is not None and self._first_pruned >= fork:
                self._first_pruned = None
        for row in drafts:
            self.move_to_trunk(row.id, row.token)
            if row.placed:
                self._placed = row.position + 1
            if row.pruned and self._first_pruned is None:
                self._first_pruned = row.position

    def _free_unrelated(self, speculative: Iterable[int]) -> None:
        """Free the given tree tokens that do not descend from `keep`. Parents must precede their children."""
        for node_id in speculative:
            row = self.objects[node_id]
            if row.parent != self._keep and row.parent not in self.objects:
                self._free(row)

    def _free(self, row: _Row) -> None:
        del self.objects[row.id]
        if row.placed:
            self.held -= 1
            self._freed.append(row.id)
