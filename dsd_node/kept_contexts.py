"""The prefix cache: KV caches of closed sessions, reused by later sessions that start with the same tokens.

Each entry belongs to one caller, identified by its authenticated peer id and a tag. No other caller can use or detect it.
Cached prefixes count as free KV capacity and are evicted when sessions need it. The requesting peer's entries go first, and
among those the oldest of the caller that holds the most, so one caller's many conversations do not evict those of others.
"""

from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace

from dsd_core.decoding.beginning import Beginning, KeptText
from dsd_core.membership.ids import PeerId
from dsd_core.model.interface import SessionMemory

MOST_CONTEXTS = 256
"""The maximum number of cached prefixes on a node. Beyond it, the caller with the most entries loses its oldest."""


@dataclass(frozen=True, slots=True)
class Caller:
    """The owner of a cached prefix: a peer, and a tag that separates that peer's users."""

    peer: PeerId
    tag: bytes


@dataclass(frozen=True, slots=True, eq=False)
class KeptContext:
    """A cached prefix: a token sequence and its KV cache, in which the tree tokens are numbered 1, 2, ... from the root."""

    caller: Caller
    text: KeptText
    memory: SessionMemory
    since: float
    nodes: Sequence[int] | None = None
    """The ids of the tree tokens, if they belong to an open session and so have not been renumbered yet."""


class KeptContexts:
    """A node's prefix cache. Methods that evict entries return them, and the calling code must free their KV caches."""

    def __init__(self, seconds: float) -> None:
        """Create a cache whose entries expire after `seconds`; 0 disables prefix caching."""
        self.seconds = seconds
        self._contexts: list[KeptContext] = []
        """The cached prefixes, oldest first."""
        self._taken: list[KeptContext] = []
        """Prefixes that open sessions have taken over. Others may still copy them, since prompts are often repeated."""

    def __len__(self) -> int:
        return len(self._contexts)

    def __contains__(self, context: KeptContext) -> bool:
        return context in self._contexts

    @property
    def nbytes(self) -> int:
        return sum(context.memory.nbytes for context in self._contexts)

    def add(self, context: KeptContext) -> list[KeptContext]:
        """Insert a prefix. Evict and return the caller's entries that it extends, and one entry if the cache is full."""
        replaced = [old for old in self._owned_by(context.caller, self._contexts) if context.text.goes_on_from(old.text)]
        dropped = self._drop(replaced)
        self._contexts.append(context)
        if len(self._contexts) > MOST_CONTEXTS:
            most = Counter(each.caller for each in self._contexts)
            dropped += self._drop([max(self._contexts, key=lambda each: most[each.caller])])
        return dropped

    def best(
        self, caller: Caller, beginning: Beginning, open_prompts: Sequence[KeptContext] = ()
    ) -> tuple[KeptContext | None, int]:
        """Return the caller's entry that shares the longest prefix with `beginning`, and that length in tokens.

        An entry that a session has taken over, or one of `open_prompts`, can only be copied.
        """
        contexts = self._owned_by(caller, (*self._contexts, *self._taken, *open_prompts))
        found = [(context.text.shared(beginning), context) for context in contexts]
        length, context = max(found, key=lambda each: each[0], default=(0, None))
        return (context, length) if length else (None, 0)

    def take(self, context: KeptContext, read: int) -> None:
        """Hand an entry over to a session. Its first `read` tokens remain available for copying until `end` is called."""
        self._contexts.remove(context)
        self._taken.append(replace(context, text=KeptText(context.text.tokens[:read])))

    def end(self, memory: SessionMemory) -> None:
        """Stop offering copies of the prefix that the session with this KV cache took over, if any."""
        self._taken = [context for context in self._taken if context.memory is not memory]

    def put_back(self, context: KeptContext) -> None:
        """Reinsert an entry whose session failed to open."""
        self._contexts.append(context)

    def expired(self, now: float) -> list[KeptContext]:
        """Remove and return the entries that have expired or whose KV cache the backend has freed."""
        return self._drop(
            [context for context in self._contexts if context.memory.closed or now - context.since >= self.seconds]
        )

    def make_room(self, nbytes: int, peer: PeerId | None = None, spared: KeptContext | None = None) -> list[KeptContext]:
        """Evict and return entries until `nbytes` are freed for a session of `peer`, or none are left.

        `spared` is never evicted, because the session is about to copy it.
        """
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
    def _owned_by(caller: Caller, contexts: Sequence[KeptContext]) -> Iterator[KeptContext]:
        """Yield the caller's entries, skipping those whose KV cache the backend has freed."""
        return (context for context in contexts if context.caller == caller and not context.memory.closed)

    def _drop(self, contexts: Sequence[KeptContext]) -> list[KeptContext]:
        dropped = [context for context in self._contexts if context in contexts]
        self._contexts = [context for context in self._contexts if context not in contexts]
        return dropped
