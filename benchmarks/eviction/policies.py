"""The eviction policies that the replay compares. Each chooses among the prefixes of one caller."""

from abc import ABC, abstractmethod
from dataclasses import dataclass

from dsd_core.prefix_cache.eviction import EvictionOrder, Limit, PrefixUsage, prefill_cost


@dataclass(frozen=True, slots=True, eq=False)
class Prefix:
    """The latest turn of a conversation."""

    conversation: str
    beginning: str
    usage: PrefixUsage
    hits: int
    """How often its conversation has been found in the cache."""

    def efficiency(self, limit: Limit) -> float:
        """Return the prefill that it saves for its size."""
        return prefill_cost(self.usage.tokens) / (self.usage.nbytes if limit is Limit.BYTES else 1)


class Policy(ABC):
    """A policy for a cache of `max_bytes` and `max_entries`."""

    def __init__(self, max_bytes: int, max_entries: int) -> None:
        self.max_bytes, self.max_entries = max_bytes, max_entries
        self.prefixes: dict[Prefix, None] = {}
        """The least recently used first."""

    def add(self, prefix: Prefix) -> None:
        self.prefixes[prefix] = None

    def remove(self, prefix: Prefix) -> None:
        del self.prefixes[prefix]

    @abstractmethod
    def victim(self, limit: Limit, now: float) -> Prefix: ...


class Lru(Policy):
    def victim(self, limit: Limit, now: float) -> Prefix:
        return next(iter(self.prefixes))


class Slru(Policy):
    """Segmented LRU: a hit moves a prefix into a protected segment, whose oldest go back on probation if it overflows."""

    PROTECTED_SHARE = 0.8

    def __init__(self, max_bytes: int, max_entries: int) -> None:
        super().__init__(max_bytes, max_entries)
        self._protected: dict[Prefix, int] = {}

    @property
    def _protected_share(self) -> float:
        return max(sum(self._protected.values()) / self.max_bytes, len(self._protected) / self.max_entries)

    def add(self, prefix: Prefix) -> None:
        if not prefix.hits:
            return super().add(prefix)
        self._protected[prefix] = prefix.usage.nbytes
        while self._protected_share > self.PROTECTED_SHARE:
            del self._protected[oldest := next(iter(self._protected))]
            super().add(oldest)

    def remove(self, prefix: Prefix) -> None:
        if self._protected.pop(prefix, None) is None:
            super().remove(prefix)

    def victim(self, limit: Limit, now: float) -> Prefix:
        return next(iter(self.prefixes or self._protected))


class Gdsf(Policy):
    """Greedy-Dual-Size-Frequency: uses times efficiency, on top of the priority of the latest victim."""

    def __init__(self, max_bytes: int, max_entries: int) -> None:
        super().__init__(max_bytes, max_entries)
        self._inflation = dict.fromkeys(Limit, 0.0)
        self._priorities: dict[Limit, dict[Prefix, float]] = {limit: {} for limit in Limit}

    def add(self, prefix: Prefix) -> None:
        for limit, priorities in self._priorities.items():
            priorities[prefix] = self._inflation[limit] + (1 + prefix.hits) * prefix.efficiency(limit)

    def remove(self, prefix: Prefix) -> None:
        for priorities in self._priorities.values():
            del priorities[prefix]

    def victim(self, limit: Limit, now: float) -> Prefix:
        priorities = self._priorities[limit]
        victim = min(priorities, key=priorities.__getitem__)
        self._inflation[limit] = priorities[victim]
        return victim


class Marconi(Policy):
    """Recency plus efficiency, each scaled to the range from 0 to 1. The paper tunes their ratio online; here it is 1."""

    def __init__(self, max_bytes: int, max_entries: int) -> None:
        super().__init__(max_bytes, max_entries)
        self._efficiencies: dict[Limit, dict[Prefix, float]] = {limit: {} for limit in Limit}

    def add(self, prefix: Prefix) -> None:
        for limit, efficiencies in self._efficiencies.items():
            efficiencies[prefix] = prefix.efficiency(limit)

    def remove(self, prefix: Prefix) -> None:
        for efficiencies in self._efficiencies.values():
            del efficiencies[prefix]

    def victim(self, limit: Limit, now: float) -> Prefix:
        efficiencies = self._efficiencies[limit]
        seconds = now - next(iter(efficiencies)).usage.used_at or 1.0
        spread = max(efficiencies.values()) - min(efficiencies.values()) or 1.0
        return min(efficiencies, key=lambda prefix: prefix.usage.used_at / seconds + efficiencies[prefix] / spread)


class MultiQueue(Policy):
    """DSD's own rule."""

    def __init__(self, max_bytes: int, max_entries: int) -> None:
        super().__init__(max_bytes, max_entries)
        self._order = EvictionOrder[str, Prefix]()

    def add(self, prefix: Prefix) -> None:
        self._order.add("caller", prefix, prefix.usage)

    def remove(self, prefix: Prefix) -> None:
        self._order.remove(prefix)

    def victim(self, limit: Limit, now: float) -> Prefix:
        victim = self._order.victim_for_bytes({"caller": 1}, now) if limit is Limit.BYTES else self._order.victim_for_entry(now)
        assert victim is not None, "a full cache has a prefix"
        return victim


POLICIES: dict[str, type[Policy]] = {"LRU": Lru, "SLRU": Slru, "GDSF": Gdsf, "Marconi": Marconi, "MQ": MultiQueue}
