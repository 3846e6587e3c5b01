"""Batched forward passes of a whole model over many token trees, computing each distinct prefix once."""

from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from dsd_core.speculation.ids import TokenId
from dsd_engine.model.interface import SessionKvCache, Span, TreeRows

Prefix = tuple[TokenId, ...]

MAX_ROWS, ROW_BLOCK = 192, 4
"""Rows of a pass. llama.cpp multiplies quantised rows four at a time, and reads all weights again for each row left over."""


class Row(NamedTuple):
    """The last token of `prefix`, as a row of a pass."""

    id: int
    parent: int
    prefix: Prefix
    wants_logits: bool


@dataclass(eq=False)
class PrefixTree:
    """The prefixes of one prompt's answers, with their KV cache."""

    kv_cache: SessionKvCache
    nodes: dict[Prefix, int]
    """The id of each prefix's latest row."""
    latest: int = 0
    """The highest id."""
    requested: set[Prefix] = field(default_factory=lambda: {()})
    pending: deque[Row] = field(default_factory=deque)
    logits: dict[Prefix, NDArray[np.float32]] = field(default_factory=dict)
    """[vocab], after the requested prefixes that have been computed."""

    def request(self, prefix: Prefix) -> None:
        """Queue the rows that the logits after `prefix` need. A row that was queued without logits is computed again."""
        if prefix in self.requested:
            return
        self.requested.add(prefix)
        known = len(prefix) - 1
        while prefix[:known] not in self.nodes:
            known -= 1
        for length in range(known + 1, len(prefix) + 1):
            self.latest += 1
            self.nodes[prefix[:length]] = self.latest
            self.pending.append(Row(self.latest, self.nodes[prefix[: length - 1]], prefix[:length], length == len(prefix)))


class Batcher:
    """Runs the rows of many trees through `model` together. All trees begin with `shared`, which is prefilled once."""

    def __init__(self, model: Span, shared: Prefix) -> None:
        self._model = model
        self._root = PrefixTree(model.reserve(len(shared) + 1), {(): 0})
        self._root.request(shared)
        while self._root.pending:
            self.step([self._root])

    def open(self, capacity: int) -> PrefixTree:
        """Return a tree of up to `capacity` tokens that holds the shared prefix."""
        line = range(1, len(self._root.nodes))
        kv_cache = self._model.copy(self._root.kv_cache, line, capacity) if line else self._model.reserve(capacity)
        return PrefixTree(kv_cache, dict(self._root.nodes), self._root.latest)

    def step(self, trees: Sequence[PrefixTree]) -> None:
        """Compute one pass of pending rows, those of the first trees first."""
        pending = sum(len(tree.pending) for tree in trees)
        left = min(MAX_ROWS, pending - pending % ROW_BLOCK or pending)
        taken: dict[PrefixTree, list[Row]] = {}
        for tree in trees:
            while left and tree.pending:
                taken.setdefault(tree, []).append(tree.pending.popleft())
                left -= 1
        if not taken:
            return
        outputs = (output for done in self._model.compute([_tree_rows(*each) for each in taken.items()]) for output in done)
        for (tree, rows), output in zip(taken.items(), outputs, strict=True):
            if isinstance(output, Exception):
                raise output
            assert output.scores is not None, "the span is a whole model"
            for prefix, logits in zip((row.prefix for row in rows if row.wants_logits), output.scores, strict=True):
                tree.logits[prefix] = logits.copy()


def _tree_rows(tree: PrefixTree, rows: Sequence[Row]) -> TreeRows:
    table = [(row.id, row.parent, len(row.prefix) - 1, row.prefix[-1]) for row in rows]
    nodes, parents, positions, tokens = np.array(table, np.int64).T.copy()
    asked = [index for index, row in enumerate(rows) if row.wants_logits]
    return TreeRows(tree.kv_cache, nodes, parents, positions, (), tokens, None, asked)
