"""The prefix cache: KV caches of closed sessions, reused by later sessions that start with the same tokens.

Each entry belongs to one caller, identified by its authenticated peer id and a tag. No other caller can use or detect it.
That of a deleted chat matches nothing from then on, and is freed with the expired ones.
Cached prefixes count as free KV capacity and are evicted when sessions need it (`dsd_core/prefix_cache/eviction.py`).
The requesting peer's entries go first, unless their reuse protects them.
"""

import asyncio
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from operator import attrgetter

from dsd_core.membership.ids import PeerId
from dsd_core.prefix_cache.eviction import EvictionOrder, PrefixUsage, Reuse
from dsd_core.prefix_cache.history import PromptHistory
from dsd_core.speculation.prefix_hashes import BLOCK, HashedTokens, PrefixHashes
from dsd_core.speculation.prefix_tree import HashedPrefixTree, Tokens
from dsd_engine.model.interface import SessionKvCache
from dsd_engine.model.replay import to_replay
from dsd_engine.model.swapping import usable_length
from dsd_node.stage.known_chats import KnownChat

MAX_CACHED_PREFIXES = 256
"""The maximum number of cached prefixes on a node. Beyond it, the caller with the most entries loses one."""
WHOLE_MATCH_ROWS = BLOCK
"""The rows that a match of the whole prefix may cost more than another. Without it, a client may lose a round trip."""


@dataclass(frozen=True, slots=True)
class Caller:
    """The owner of a cached prefix: a peer, and a tag that separates that peer's users.

    A user's chats are equal as callers. So they share prefixes in memory, such as a system prompt, and one share of the cache.
    """

    peer: PeerId
    tag: bytes
    disk_key: bytes = field(default=b"", repr=False, compare=False)
    """The secret under which its prefixes are encrypted on the disk. Without one, they stay in memory."""
    chat: KnownChat | None = field(default=None, compare=False)

    @property
    def has_deleted_chat(self) -> bool:
        return self.chat is not None and self.chat.is_deleted

    @property
    def allows_disk(self) -> bool:
        return bool(self.disk_key) and not self.has_deleted_chat


@dataclass(frozen=True, slots=True, eq=False, weakref_slot=True)
class CachedPrefix:
    """A cached prefix: a token sequence and its KV cache, in which the tree tokens are numbered 1, 2, ... from the root."""

    caller: Caller
    text: HashedTokens
    kv_cache: SessionKvCache
    since: float
    nodes: Sequence[int] | None = None
    """The ids of the tree tokens, if they belong to an open session and so have not been renumbered yet."""
    prompt_tokens: int = 0
    """How many of its tokens precede its last answer; 0 if it was loaded from the disk, which still has all of them."""
    prefilling: asyncio.Lock | None = None
    """The lock that an open session holds while it prefills a chunk. Whoever else holds it keeps the prompt still."""
    reuse: Reuse = Reuse.NONE
    unshared_bytes: int = 0
    """The prefix's size if it shared no cells, where that may exceed `kv_cache.nbytes`."""

    @property
    def usage(self) -> PrefixUsage:
        return PrefixUsage(len(self.text), self.unshared_bytes or self.kv_cache.nbytes, self.since, self.reuse)

    @property
    def is_void(self) -> bool:
        """Whether the backend has freed its KV cache, or its chat has been deleted."""
        return self.kv_cache.closed or self.caller.has_deleted_chat

    @property
    def line(self) -> Sequence[int]:
        """The ids of its tree tokens."""
        return self.nodes or range(1, len(self.text) + 1)

    def replay_rows(self, length: int) -> int:
        """Return how many of the first `length` tokens recurrent layers would have to recompute."""
        return len(to_replay(self.kv_cache, self.line[length - 1]))


class PrefixCache:
    """A node's prefix cache. Methods that evict entries return them, and the calling code must free their KV caches."""

    def __init__(self, seconds: float) -> None:
        """Create a cache whose entries expire after `seconds`; 0 disables prefix caching."""
        self.seconds = seconds
        self._history = PromptHistory[Caller]()
        self._contexts = EvictionOrder[Caller, CachedPrefix]()
        self._latest_use = 0.0
        """The time by which protections end. It advances with every request, and only requests evict."""
        self._trees: dict[Caller, HashedPrefixTree[CachedPrefix]] = {}
        self._taken: list[CachedPrefix] = []
        """Prefixes that open sessions have taken over. Others may still copy them, since prompts are often repeated."""

    def __len__(self) -> int:
        return len(self._contexts)

    def __iter__(self) -> Iterator[CachedPrefix]:
        return iter(self._contexts)

    def __contains__(self, context: CachedPrefix) -> bool:
        return context in self._contexts

    @property
    def nbytes(self) -> int:
        return _nbytes(self._contexts)

    def insert(self, context: CachedPrefix) -> list[CachedPrefix]:
        """Insert a prefix. Evict and return the caller's entries that it extends, and one entry if the cache is full."""
        own = self._trees.get(context.caller)
        dropped = self._drop(own.continued_by(context.text.tokens) if own else [])
        self._latest_use = max(self._latest_use, context.since)
        is_full = len(self._contexts) >= MAX_CACHED_PREFIXES
        if is_full and (victim := self._contexts.victim_for_entry(self._latest_use, context.caller)):
            dropped += self._drop([victim])
        self.put_back(context)
        return dropped

    def note_prompt(self, caller: Caller, prompt: Tokens, now: float, known: Reuse = Reuse.NONE) -> Reuse:
        """Record a prompt that is about to be cached, and return how it reuses the caller's earlier ones."""
        return self._history.record(caller, prompt, now, self.seconds, known=known, chat=caller.chat)

    def recall_prompt(self, caller: Caller, prompt: Tokens, now: float, known: Reuse) -> None:
        """Record what the disk knows of a prompt, if a restart or a long pause has emptied the history."""
        if not self._history.has(caller, prompt):
            self.note_prompt(caller, prompt, now, known)

    def match(
        self, caller: Caller, beginning: PrefixHashes, open_prompts: Sequence[CachedPrefix] = ()
    ) -> tuple[CachedPrefix | None, int]:
        """Return the caller's entry that leaves the fewest rows of `beginning` to compute, and its match in tokens.

        That is the longest match, unless recurrent layers would have to replay more of it than of a shorter one.
        An entry that a session has taken over, or one of `open_prompts`, can only be copied.
        """
        found = self._best_entries(caller, beginning)
        if not any(length == len(beginning) and not context.replay_rows(length) for length, context in found):
            copyable = (each for each in (*self._taken, *open_prompts) if each.caller == caller and not each.is_void)
            found += [(context.text.match_length(beginning), context) for context in copyable]
        found = [(usable_length(context.kv_cache, length), context) for length, context in found]

        def preference(match: tuple[CachedPrefix, int]) -> tuple[int, int, bool, float]:
            context, length = match
            return _saved_rows(context, length, beginning), length, context in self, context.since

        return max(((context, length) for length, context in found if length), key=preference, default=(None, 0))

    def take(self, context: CachedPrefix, read: int) -> None:
        """Hand an entry over to a session. Its first `read` tokens remain available for copying until `end` is called."""
        self._drop([context])
        self._taken.append(replace(context, text=context.text.head(read)))

    def end(self, kv_cache: SessionKvCache) -> None:
        """Stop offering copies of the prefix that the session with this KV cache took over, if any."""
        self._taken = [context for context in self._taken if context.kv_cache is not kv_cache]

    def put_back(self, context: CachedPrefix) -> None:
        """Reinsert an entry whose session failed to open."""
        self._contexts.add(context.caller, context, context.usage)
        self._trees.setdefault(context.caller, HashedPrefixTree()).add_text(context, context.text)

    def pop_expired(self, now: float) -> list[CachedPrefix]:
        """Remove and return the entries that have expired or are void."""
        self._history.expire(now)
        self._history.forget(attrgetter("is_deleted"))
        return self._drop([context for context in self._contexts if context.is_void or now - context.since >= self.seconds])

    def evict(
        self, nbytes: int, peer: PeerId | None = None, spared: CachedPrefix | None = None, caller: Caller | None = None
    ) -> list[CachedPrefix]:
        """Evict and return entries until `nbytes` are freed for a session of `peer` and `caller`, or none are left.

        `spared` is never evicted, because the session is about to copy it. But no protected entry goes in its place: the
        eviction then ends early, and `is_in_the_way` says so.
        """
        if nbytes <= 0:
            return []
        found: list[CachedPrefix] = []
        held = self._held_bytes()
        while nbytes > 0 and (victim := self._victim(held, peer, caller, spared)):
            if spared is not None and self._goes_instead(victim, spared, held, peer, caller):
                break
            found += self._drop([victim])
            held[victim.caller] -= victim.kv_cache.nbytes
            nbytes -= victim.kv_cache.nbytes
        return found

    def is_in_the_way(self, spared: CachedPrefix, peer: PeerId, caller: Caller | None) -> bool:
        """Return whether `spared` is the next entry to evict, and a protected one would have to go in its place."""
        held = self._held_bytes()
        victim = self._victim(held, peer, caller, spared)
        return victim is not None and self._goes_instead(victim, spared, held, peer, caller)

    def _held_bytes(self) -> dict[Caller, int]:
        return {each: _nbytes(own) for each, own in self._trees.items()}

    def _victim(
        self, held: Mapping[Caller, int], peer: PeerId | None, caller: Caller | None, spared: CachedPrefix | None = None
    ) -> CachedPrefix | None:
        if spared is not None and spared in self:
            held = {**held, spared.caller: held[spared.caller] - spared.kv_cache.nbytes}
        peers_callers = {each for each in held if each.peer == peer}
        return self._contexts.victim_for_bytes(held, self._latest_use, caller, spared, peers_callers)

    def _goes_instead(
        self, victim: CachedPrefix, spared: CachedPrefix, held: Mapping[Caller, int], peer: PeerId | None, caller: Caller | None
    ) -> bool:
        """Return whether `victim` is protected, and would stay if `spared` were not spared."""
        return victim.usage.protected_until > self._latest_use and self._victim(held, peer, caller) is spared

    def clear(self) -> list[CachedPrefix]:
        self._history.clear()
        return self._drop(list(self._contexts))

    def _best_entries(self, caller: Caller, beginning: PrefixHashes) -> list[tuple[int, CachedPrefix]]:
        """Return the usable entries that may save the most rows, with their lengths, up to the newest without a replay."""
        found, most_saved = [], 0
        for length, contexts in self._trees[caller].matches_hashes(beginning) if caller in self._trees else ():
            if most_saved >= length:
                break
            for context in reversed(contexts):
                if not context.is_void and (usable := usable_length(context.kv_cache, length)):
                    found.append((usable, context))
                    most_saved = max(most_saved, _saved_rows(context, usable, beginning))
                    if usable == length and not context.replay_rows(length):
                        break
        return found

    def _drop(self, contexts: list[CachedPrefix]) -> list[CachedPrefix]:
        for context in contexts:
            self._contexts.remove(context)
            self._trees[context.caller].remove(context)
            if not self._trees[context.caller]:
                del self._trees[context.caller]
        return contexts


def _saved_rows(context: CachedPrefix, length: int, beginning: PrefixHashes) -> int:
    """Return the rows that a match of `length` tokens saves, with the credit for one of the whole prefix."""
    credit = WHOLE_MATCH_ROWS if length == len(beginning) else 0
    return length - context.replay_rows(length) + credit


def _nbytes(contexts: Iterable[CachedPrefix]) -> int:
    """The backend changes these sizes as prefixes share cells or are swapped, so no running total can be kept."""
    return sum(map(attrgetter("kv_cache.nbytes"), contexts))
