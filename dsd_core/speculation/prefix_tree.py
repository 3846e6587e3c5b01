"""A radix tree over the tokens of cached prefixes. A lookup visits the forks on its path, however many prefixes there are."""

from bisect import bisect_left, insort
from collections.abc import Iterator, Reversible
from dataclasses import dataclass, field
from itertools import pairwise
from typing import Any, Generic, TypeVar

import numpy as np
from numpy.typing import NDArray

from dsd_core.speculation.prefix import common_prefix
from dsd_core.speculation.prefix_hashes import BLOCK, HashedTokens, PrefixHashes

Item = TypeVar("Item")
Tokens = NDArray[np.integer[Any]]


@dataclass(slots=True)
class _Node(Generic[Item]):
    depth: int
    items: dict[Item, Tokens] = field(default_factory=dict)
    """The items that reach this depth here, oldest first."""
    stems: set[Item] = field(default_factory=set)
    """The items whose stem ends here."""
    children: "dict[int, _Node[Item]]" = field(default_factory=dict)
    """The children, by the token at `depth`."""

    @property
    def tokens(self) -> Tokens:
        """The tokens of any item, of which the first `depth` spell the path to this node."""
        return next(reversed(self.items.values()))


class PrefixTree(Generic[Item]):
    """Holds items by their tokens. Adding or removing one invalidates the results of earlier lookups."""

    def __init__(self) -> None:
        self._root = _Node[Item](0)

    def __len__(self) -> int:
        return len(self._root.items)

    def __contains__(self, item: object) -> bool:
        return item in self._root.items

    def __iter__(self) -> Iterator[Item]:
        """Yield the items, oldest first."""
        return iter(self._root.items)

    def add(self, item: Item, tokens: Tokens, stem: int | None = None) -> None:
        """Add an item, which `continued_by` finds for any text that starts with its first `stem` tokens, or else with all."""
        stem, node = len(tokens) if stem is None else max(0, min(stem, len(tokens))), self._root
        while True:
            node.items[item] = tokens
            if node.depth == stem:
                node.stems.add(item)
            if node.depth == len(tokens):
                return
            stop, key = stem if node.depth < stem else len(tokens), int(tokens[node.depth])
            child = node.children.get(key) or _Node(stop, {item: tokens})
            fork = node.depth + common_prefix(child.tokens[node.depth : child.depth], tokens[node.depth : stop])
            if fork < child.depth:
                child = _Node(fork, dict(child.items), children={int(child.tokens[fork]): child})
            node.children[key] = child
            node = child

    def remove(self, item: Item) -> None:
        path, _ = self._path(tokens := self._root.items[item])
        for node in path:
            del node.items[item]
            node.stems.discard(item)
        for parent, node in reversed(list(pairwise(path))):
            below = next(iter(node.children.values()), None)
            if not node.items:
                del parent.children[int(tokens[parent.depth])]
            elif below and len(below.items) == len(node.items) and not node.stems:  # Nothing forks or ends here any more.
                parent.children[int(tokens[parent.depth])] = below

    def matches(self, tokens: Tokens) -> Iterator[tuple[int, Reversible[Item]]]:
        """Yield each length that some item has in common with `tokens`, longest first, with the items that have that much."""
        path, common = self._path(tokens)
        for node in reversed(path[1:]):
            yield min(node.depth, common), node.items.keys()

    def starting_with(self, tokens: Tokens) -> Reversible[Item]:
        path, common = self._path(tokens)
        return path[-1].items.keys() if common == len(tokens) else ()

    def continued_by(self, tokens: Tokens) -> list[Item]:
        """Return the items with whose stem `tokens` start."""
        path, common = self._path(tokens)
        return [item for node in path if node.depth <= common for item in node.stems]

    def _path(self, tokens: Tokens) -> tuple[list[_Node[Item]], int]:
        """Return the nodes that `tokens` enter, and the longest length that they have in common with an item."""
        path = [node := self._root]
        while node.depth < len(tokens) and (child := node.children.get(int(tokens[node.depth]))):
            path.append(node := child)
        common = common_prefix(node.tokens[: node.depth], tokens) if node.depth else 0  # Only the forks were compared so far.
        while len(path) > 1 and path[-2].depth >= common:
            path.pop()
        return path, common


class HashedPrefixTree(PrefixTree[Item]):
    """A tree that also finds a prompt by its block hashes, as a stage gets it."""

    def __init__(self) -> None:
        super().__init__()
        self._texts: dict[Item, HashedTokens] = {}
        self._by_hashes: list[HashedTokens] = []

    def add_text(self, item: Item, text: HashedTokens, stem: int | None = None) -> None:
        self.add(item, text.tokens, stem)
        self._texts[item] = text
        insort(self._by_hashes, text, key=lambda each: each.blocks)

    def remove(self, item: Item) -> None:
        super().remove(item)
        self._by_hashes.remove(self._texts.pop(item))

    def matches_hashes(self, prefix: PrefixHashes) -> Iterator[tuple[int, Reversible[Item]]]:
        """Do what `matches` does, for the tokens before the first hashed block that no item has."""
        at = bisect_left(self._by_hashes, prefix.blocks, key=lambda each: each.blocks)
        blocks = PrefixHashes(prefix.blocks)
        neighbours = (text.tokens[: text.match_length(blocks)] for text in self._by_hashes[max(0, at - 1) : at + 1])
        tokens = max(neighbours, key=len, default=np.empty(0, np.int64))
        rest = np.array(prefix.tokens_after(len(tokens) // BLOCK), np.int64)
        return self.matches(np.concatenate([tokens, rest]))
