"""What sessions have read, kept after their end for the next one that begins with the same tokens.

A context belongs to one caller: the peer that proved who it is, and the tag that it gave. Nobody else gets it, or can tell that
it is there. All of it is free room and gives way to sessions: those of the same peer first, and of them the oldest of whoever
keeps most, so that to begin a thousand talks costs others none.
"""

from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace

from dsd_core.decoding.beginning import Beginning, KeptText
from dsd_core.membership.ids import PeerId
from dsd_core.model.interface import SessionMemory

MOST_CONTEXTS = 256
"""The most texts that a node keeps, of all callers together. Whoever has most loses the oldest."""


@dataclass(frozen=True, slots=True)
class Caller:
    """Who asked."""

    peer: PeerId
    tag: bytes


@dataclass(frozen=True, slots=True, eq=False)
class KeptContext:
    """A line of nodes, numbered 1, 2, ... from the root down, and their keys and values."""

    caller: Caller
    text: KeptText
    memory: SessionMemory
    since: float
    nodes: Sequence[int] | None = None
    """The ids of the nodes, if they belong to an open session and so have not been renumbered yet."""


class KeptContexts:
    """Of one node. What the methods return is no longer kept: whoever calls gives its memory back, or goes on with it."""

    def __init__(self, seconds: float) -> None:
        """Nothing is kept longer than that; 0: nothing is kept."""
        self.seconds = seconds
        self._contexts: list[KeptContext] = []
        """The oldest first."""
        self._taken: list[KeptContext] = []
        """Sessions go on with these, and others may begin with a copy: the same question is often asked more than once."""

    def __len__(self) -> int:
        return len(self._contexts)

    def __contains__(self, context: KeptContext) -> bool:
        return context in self._contexts

    @property
    def nbytes(self) -> int:
        return sum(context.memory.nbytes for context in self._contexts)

    def add(self, context: KeptContext) -> list[KeptContext]:
        """Keep one more. What it goes on from is not needed beside it."""
        replaced = [earlier for earlier in self._of(context.caller, self._contexts) if context.text.goes_on_from(earlier.text)]
        dropped = self._drop(replaced)
        self._contexts.append(context)
        if len(self._contexts) > MOST_CONTEXTS:
            most = Counter(each.caller for each in self._contexts)
            dropped += self._drop([max(self._contexts, key=lambda each: most[each.caller])])
        return dropped

    def best(
        self, caller: Caller, beginning: Beginning, open_prompts: Sequence[KeptContext] = ()
    ) -> tuple[KeptContext | None, int]:
        """Return the caller's context with the longest prefix of `beginning`, and the length of that prefix. A context that
        a session has taken, or one of `open_prompts`, can only be copied."""
        contexts = self._of(caller, (*self._contexts, *self._taken, *open_prompts))
        found = [(context.text.shared(beginning), context) for context in contexts]
        length, context = max(found, key=lambda each: each[0], default=(0, None))
        return (context, length) if length else (None, 0)

    def take(self, context: KeptContext, read: int) -> None:
        """A session goes on with so many tokens of it, until `end`."""
        self._contexts.remove(context)
        self._taken.append(replace(context, text=KeptText(context.text.tokens[:read])))

    def end(self, memory: SessionMemory) -> None:
        """Of a session, which may have begun with a context."""
        self._taken = [context for context in self._taken if context.memory is not memory]

    def put_back(self, context: KeptContext) -> None:
        """No session goes on with it after all."""
        self._contexts.append(context)

    def expired(self, now: float) -> list[KeptContext]:
        """And what the engine has given back."""
        return self._drop(
            [context for context in self._contexts if context.memory.closed or now - context.since >= self.seconds]
        )

    def make_room(self, nbytes: int, peer: PeerId | None = None, spared: KeptContext | None = None) -> list[KeptContext]:
        """So many bytes, or all there are, for a session of `peer`. One is `spared`: the session begins with a copy of it."""
        if nbytes <= 0:
            return []
        found: list[KeptContext] = []
        left = [context for context in self._contexts if context is not spared]
        held = Counter[Caller]()
        for context in left:
            held[context.caller] += context.memory.nbytes
        while left and nbytes > 0:
            found.append(context := max(left, key=lambda each: (each.caller.peer == peer, held[each.caller])))
            left.remove(context)
            held[context.caller] -= context.memory.nbytes
            nbytes -= context.memory.nbytes
        return self._drop(found)

    def clear(self) -> list[KeptContext]:
        return self._drop(list(self._contexts))

    @staticmethod
    def _of(caller: Caller, contexts: Sequence[KeptContext]) -> Iterator[KeptContext]:
        """The engine may have given some back."""
        return (context for context in contexts if context.caller == caller and not context.memory.closed)

    def _drop(self, contexts: Sequence[KeptContext]) -> list[KeptContext]:
        dropped = [context for context in self._contexts if context in contexts]
        self._contexts = [context for context in self._contexts if context not in contexts]
        return dropped
