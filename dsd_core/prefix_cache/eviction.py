"""The eviction rule of every prefix cache: in a stage's memory, on its disk, and in the client's index.

It is Multi-Queue (MQ; Zhou, Philbin and Li, 2001) with three queues. Reuse puts a prefix into a higher queue, from which it
sinks by one for each LIFETIME_SECONDS without use. The lowest queue is evicted first, so a scan flushes only that. This equals
evicting the prefix that reaches the lowest queue first, so one number stands for its place. As in Marconi (arXiv 2411.19379),
that number also grows with the prefill that it saves for its size. `python -m benchmarks eviction` compares other rules.

The rule orders the prefixes of one owner. Among owners, the one that holds the most loses a prefix.
"""

import math
from collections.abc import Collection, Hashable, Iterator, Mapping
from dataclasses import dataclass
from enum import Enum, IntEnum, auto
from typing import Generic, TypeVar

Owner = TypeVar("Owner", bound=Hashable)
Item = TypeVar("Item", bound=Hashable)

LIFETIME_SECONDS = 3600.0
"""How long an unused prefix stays in each higher queue."""
DOUBLING_SECONDS = 600.0
"""A prefix that saves twice the prefill for its size counts as used this much later."""
DOUBLE_COST_DEPTH = 60_000
"""The depth in tokens at which attention has doubled the cost of prefilling a token, as for a dense 7B model on CUDA."""


class Reuse(IntEnum):
    """The evidence that a prefix will be asked for again, which is the number of its queue. The disk stores these values."""

    NONE = 0
    REPEATED = 1
    """The prefix's prompt repeats an earlier one, or most of one, as a second question about a document does."""
    CONTINUED = 2
    """The prefix's prompt is a further turn of a conversation."""


class Limit(Enum):
    """The limit that a cache exceeds."""

    BYTES = auto()
    ENTRIES = auto()


@dataclass(frozen=True, slots=True)
class PrefixUsage:
    """All that the rule knows of a prefix. `nbytes` includes what it shares with others, and `used_at` is in seconds."""

    tokens: int
    nbytes: int
    used_at: float
    reuse: Reuse = Reuse.NONE

    @property
    def protected_until(self) -> float:
        """The time at which the prefix reaches the lowest queue."""
        return self.used_at + self.reuse * LIFETIME_SECONDS

    def priority(self, limit: Limit) -> float:
        """Return the prefix's place in seconds. The lowest is evicted first."""
        size = self.nbytes if limit is Limit.BYTES else 1
        return self.protected_until + DOUBLING_SECONDS * math.log2(max(1.0, prefill_cost(self.tokens)) / max(1, size))


def prefill_cost(tokens: int) -> float:
    """Return the cost of prefilling `tokens` tokens, in units of the first one's."""
    return tokens * (1 + tokens / (2 * DOUBLE_COST_DEPTH))


def expired(expiries: Mapping[Item, float], now: float) -> list[Item]:
    """Return the items whose time is up, whatever their reuse."""
    if min(expiries.values(), default=math.inf) > now:
        return []
    return [item for item, expiry in expiries.items() if expiry <= now]


class EvictionOrder(Generic[Owner, Item]):
    """Chooses which of a cache's items to evict. A choice runs no Python code for each item."""

    def __init__(self) -> None:
        self._items: dict[Item, tuple[Owner, PrefixUsage]] = {}
        self._priorities: dict[Limit, dict[Owner, dict[Item, float]]] = {limit: {} for limit in Limit}

    def __len__(self) -> int:
        return len(self._items)

    def __iter__(self) -> Iterator[Item]:
        """Yield the items in the order in which they were added."""
        return iter(self._items)

    def __contains__(self, item: object) -> bool:
        return item in self._items

    def owner(self, item: Item) -> Owner:
        return self._items[item][0]

    def usage(self, item: Item) -> PrefixUsage:
        return self._items[item][1]

    def add(self, owner: Owner, item: Item, usage: PrefixUsage) -> None:
        """Add an item, or update its usage."""
        self._items[item] = owner, usage
        for limit, owners in self._priorities.items():
            owners.setdefault(owner, {})[item] = usage.priority(limit)

    def remove(self, item: Item) -> None:
        owner, _ = self._items.pop(item)
        for owners in self._priorities.values():
            del owners[owner][item]
            if not owners[owner]:
                del owners[owner]

    def most_valuable(self, owner: Owner, count: int) -> list[Item]:
        """Return the owner's `count` items that a limit on entries would evict last."""
        priorities = self._priorities[Limit.ENTRIES].get(owner, {})
        return sorted(priorities, key=priorities.__getitem__, reverse=True)[:count]

    def victim_for_entry(self, now: float, requester: Owner | None = None, spared: Item | None = None) -> Item | None:
        """Return the item to evict at a limit on entries, or None if there is none but `spared`."""
        counts = {owner: len(items) for owner, items in self._priorities[Limit.ENTRIES].items()}
        largest = self._lowest(Limit.ENTRIES, sorted(counts, key=counts.__getitem__, reverse=True), spared)
        return self._unless_protected(largest, Limit.ENTRIES, now, requester, spared)

    def victim_for_bytes(
        self,
        held: Mapping[Owner, int],
        now: float,
        requester: Owner | None = None,
        spared: Item | None = None,
        allies: Collection[Owner] = (),
    ) -> Item | None:
        """Return the item to evict at a limit on bytes, of which each owner has `held` so many.

        `allies` are the owners on the requester's side. They lose first, except a protected item while another owner holds more
        than all of them. So nobody gains by posing as many owners.
        """
        by_size = sorted(self._priorities[Limit.BYTES], key=held.__getitem__, reverse=True)
        victim = self._lowest(Limit.BYTES, [owner for owner in by_size if owner in allies], spared)
        has_larger_rival = bool(by_size) and held[by_size[0]] > sum(held[owner] for owner in allies)
        if victim is None or (has_larger_rival and self._is_protected(victim, now)):
            victim = self._lowest(Limit.BYTES, by_size, spared)
        return self._unless_protected(victim, Limit.BYTES, now, requester, spared)

    def _unless_protected(
        self, victim: Item | None, limit: Limit, now: float, requester: Owner | None, spared: Item | None
    ) -> Item | None:
        """Return `victim`, unless it is protected and the requester has an item that is not."""
        if victim is None or requester is None or not self._is_protected(victim, now):
            return victim
        own = self._lowest(limit, [requester], spared)
        return victim if own is None or self._is_protected(own, now) else own

    def _is_protected(self, item: Item, now: float) -> bool:
        return self.usage(item).protected_until > now

    def _lowest(self, limit: Limit, owners: Collection[Owner], spared: Item | None) -> Item | None:
        """Return the lowest item of the first owner that has one besides `spared`."""
        for owner in owners:
            priorities = dict(self._priorities[limit].get(owner, {}))
            if spared is not None:
                priorities.pop(spared, None)
            if priorities:
                return min(priorities, key=priorities.__getitem__)
        return None
