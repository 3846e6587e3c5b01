r"""The structure of every token tree, on the client, on a stage and in a backend.

    root - trunk: two arrays, indexed by position - objects, indexed by id
                                                  \- objects

Nearly all of a conversation is one committed path, the trunk. It is opened, truncated and renumbered at the speed of a memory
copy, and the garbage collector never visits its tokens. Only the few tokens that may still branch are objects.
"""

from abc import ABC, abstractmethod
from bisect import bisect_left
from collections.abc import Iterator, Sequence
from typing import Generic, TypeVar

from dsd_core.speculation.ids import ROOT, TreeTokenId
from dsd_core.speculation.prefix import Integers, packed

Token = TypeVar("Token")


def index_in(increasing: Sequence[int], value: int) -> int | None:
    """Return the index of `value` in an increasing sequence, or None if it is absent."""
    index = bisect_left(increasing, value)
    return index if index < len(increasing) and increasing[index] == value else None


class CompactTree(ABC, Generic[Token]):
    """Tree tokens by id. Ids increase along every path, and the root has the position -1.

    A token of the trunk is looked up as a temporary object, so changes to that object are lost. The trunk's arrays are only
    appended to or replaced, which keeps snapshots of them valid.
    """

    def __init__(self) -> None:
        self.trunk_ids = packed(())
        self.trunk_values = packed(())
        """One integer for each token of the trunk, such as its vocabulary id or its KV slot."""
        self.objects: dict[int, Token] = {}
        """The tokens outside the trunk, parents first."""

    @abstractmethod
    def at(self, position: int) -> Token:
        """Return the trunk's token at `position`, or the root for -1."""

    @abstractmethod
    def _parent_id(self, token: Token) -> int:
        """Return the id of the parent of one of `objects`."""

    def __len__(self) -> int:
        """Return the number of tokens, including the root."""
        return 1 + len(self.trunk_ids) + len(self.objects)

    def __iter__(self) -> Iterator[int]:
        return iter((ROOT, *self.trunk_ids, *self.objects))

    def __contains__(self, token_id: int) -> bool:
        return token_id in self.objects or self.trunk_position(token_id) is not None

    def __getitem__(self, token_id: int) -> Token:
        if (token := self.objects.get(token_id) or self.get(token_id)) is None:
            raise KeyError(token_id)
        return token

    def get(self, token_id: int) -> Token | None:
        if (token := self.objects.get(token_id)) is not None:
            return token
        position = self.trunk_position(token_id)
        return None if position is None else self.at(position)

    def id_at(self, position: int) -> TreeTokenId:
        """Return the id of the trunk's token at `position`, or the root's if that is negative."""
        return TreeTokenId(self.trunk_ids[position]) if position >= 0 else ROOT

    def trunk_position(self, token_id: int) -> int | None:
        """Return the position of the root or of a token of the trunk, and None for any other id."""
        ids = self.trunk_ids
        if (last := len(ids) - 1) >= 0 and token_id >= ids[last]:  # the usual case, which needs no search
            return last if token_id == ids[last] else None
        return -1 if token_id == ROOT else index_in(ids, token_id)

    def split_path(self, token_id: int) -> tuple[int, list[Token]]:
        """Return the path to a token as the number of its tokens in the trunk, and the objects that follow them."""
        branch = []
        while (token := self.objects.get(token_id)) is not None:
            branch.append(token)
            token_id = self._parent_id(token)
        if (position := self.trunk_position(token_id)) is None:
            raise KeyError(token_id)
        return position + 1, branch[::-1]

    def extend_trunk(self, first_id: int, values: Integers) -> None:
        """Append new tokens with consecutive ids to the trunk."""
        self.trunk_values += packed(values)
        self.trunk_ids += packed(range(first_id, first_id + len(values)))

    def move_to_trunk(self, token_id: int, value: int) -> None:
        """Append an object, which must be a child of the trunk's last token, to the trunk."""
        self.trunk_values.append(value)
        self.trunk_ids.append(token_id)
        del self.objects[token_id]

    def truncate_trunk(self, length: int) -> None:
        """Drop the trunk's tokens from position `length` on. The caller deals with the objects below them."""
        if length < len(self.trunk_ids):
            self.trunk_ids, self.trunk_values = self.trunk_ids[:length], self.trunk_values[:length]

    def reset(self, values: Integers) -> None:
        """Replace all tokens by a trunk with the ids 1, 2, ..."""
        self.trunk_ids, self.trunk_values, self.objects = packed(range(1, len(values) + 1)), packed(values), {}
