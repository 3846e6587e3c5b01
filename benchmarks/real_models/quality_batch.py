"""Batched forward passes of whole models over many token trees, computing each distinct prefix once."""

from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass, field

import numpy as np
from numpy.typing import NDArray

from dsd_core.decoding.ids import TokenId
from dsd_core.model.interface import SessionKvCache, Span, TreeRows

Prefix = tuple[TokenId, ...]

MAX_ROWS, ROW_BLOCK = 128, 4
"""Rows of a pass. llama.cpp multiplies quantised rows four at a time, and reads all weights again for each row left over."""


@dataclass(eq=False)
class PrefixTree:
    """The prefixes of one prompt's answers, with a KV cache in each model."""

    caches: list[SessionKvCache]
    nodes: dict[Prefix, int]
    pending: deque[tuple[Prefix, bool]] = field(default_factory=deque)
    """Rows to compute, and whether their logits are wanted."""
    logits: dict[Prefix, list[NDArray[np.float32]]] = field(default_factory=dict)
    """[vocab] of each model, after the requested prefixes that have been computed."""

    def request(self, prefix: Prefix) -> None:
        """Queue the rows that the logits after `prefix` need."""
        known = len(prefix)
        while prefix[:known] not in self.nodes:
            known -= 1
        for length in range(known + 1, len(prefix) + 1):
            self.nodes[prefix[:length]] = len(self.nodes)
            self.pending.append((prefix[:length], length == len(prefix)))

    def close(self) -> None:
        for cache in self.caches:
            cache.close()


class Batcher:
    """Runs the same rows through each of `models`. All trees begin with `shared`, which is prefilled once."""

    def __init__(self, models: Sequence[Span], shared: Prefix) -> None:
        self._models = models
        self._root = PrefixTree([model.reserve(len(shared) + 1) for model in models], {(): 0})
        self._root.request(shared)
        while self._root.pending:
            self.step([self._root])

    def open(self, capacity: int) -> PrefixTree:
        """Return a tree of up to `capacity` tokens that holds the shared prefix."""
        line = range(1, len(self._root.nodes))
        caches = [
            model.copy(cache, line, capacity) if line else model.reserve(capacity)
            for model, cache in zip(self._models, self._root.caches, strict=True)
        ]
        return PrefixTree(caches, dict(self._root.nodes))

    def step(self, trees: Sequence[PrefixTree]) -> None:
        """Compute one pass of pending rows, those of the first trees first."""
        pending = sum(len(tree.pending) for tree in trees)
        left = min(MAX_ROWS, pending - pending % ROW_BLOCK or pending)
        taken: dict[PrefixTree, list[tuple[Prefix, bool]]] = {}
        for tree in trees:
            while left and tree.pending:
                taken.setdefault(tree, []).append(tree.pending.popleft())
                left -= 1
        for index, model in enumerate(self._models):
            batch = [_tree_rows(tree, tree.caches[index], rows) for tree, rows in taken.items()]
            outputs = (output for done in model.compute(batch) for output in done)
            for (tree, rows), output in zip(taken.items(), outputs, strict=True):
                if isinstance(output, Exception):
                    raise output
                assert output.scores is not None, "the span is a whole model"
                for prefix, logits in zip((prefix for prefix, wanted in rows if wanted), output.scores, strict=True):
                    tree.logits.setdefault(prefix, []).append(logits.copy())


def _tree_rows(tree: PrefixTree, cache: SessionKvCache, rows: Sequence[tuple[Prefix, bool]]) -> TreeRows:
    table = [(tree.nodes[prefix], tree.nodes[prefix[:-1]], len(prefix) - 1, prefix[-1]) for prefix, _ in rows]
    nodes, parents, positions, tokens = np.array(table, np.int64).T.copy()
    return TreeRows(cache, nodes, parents, positions, (), tokens, None, [row for row, (_, wanted) in enumerate(rows) if wanted])
