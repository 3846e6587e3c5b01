"""Per-host quotas on the membership table. Keys cost nothing and a record can name any address, so neither can be counted.

A member is confirmed once it has called this node itself, and then counts against the host that it called from. All other
members share one bounded pool, like the "new" table of Bitcoin's address manager. The bound holds however many honest peers
forward one host's records.
"""

from dataclasses import dataclass

from dsd_core.errors import OutOfCapacity
from dsd_core.membership.ids import Handle

MAX_CONFIRMED_PER_HOST = 64
MAX_UNCONFIRMED = 1024


@dataclass(frozen=True, slots=True)
class RecordSource:
    """The host that delivered a record, and whether the caller there was the record's own peer."""

    host: str
    is_confirmed: bool


class HostQuotas:
    """Charges members to hosts. A member that was never charged, such as this node itself, is exempt."""

    def __init__(self) -> None:
        self._sources: dict[Handle, RecordSource] = {}
        self._confirmed: dict[str, dict[Handle, None]] = {}
        self._unconfirmed: dict[str, dict[Handle, None]] = {}
        """The members of each host, oldest first."""
        self._pooled = 0

    def host_of(self, handle: Handle) -> str | None:
        source = self._sources.get(handle)
        return source.host if source else None

    def is_confirmed(self, handle: Handle) -> bool:
        source = self._sources.get(handle)
        return source is None or source.is_confirmed

    def charge(self, handle: Handle, source: RecordSource) -> Handle | None:
        """Charge a new member, and return the member that must be evicted for it, if any.

        A full pool evicts the newest member of its largest host. Raises OutOfCapacity if that would not be fairer.
        """
        if source.is_confirmed and self._may_confirm(source.host):
            self._add(handle, source)
            return None
        evicted = None
        if self._pooled >= MAX_UNCONFIRMED:
            largest = max(self._unconfirmed.values(), key=len)
            if len(largest) <= len(self._unconfirmed.get(source.host, ())) + 1:
                raise OutOfCapacity(f"{source.host} has introduced its share of unconfirmed peers", "try again later")
            evicted = next(reversed(largest))
            self.release(evicted)
        self._add(handle, RecordSource(source.host, is_confirmed=False))
        return evicted

    def confirm(self, handle: Handle, host: str) -> None:
        """Record that a member has called from `host`. It stays in the pool if that host has no quota left."""
        if not self.is_confirmed(handle) and self._may_confirm(host):
            self.release(handle)
            self._add(handle, RecordSource(host, is_confirmed=True))

    def release(self, handle: Handle) -> None:
        if (source := self._sources.pop(handle, None)) is None:
            return
        hosts = self._confirmed if source.is_confirmed else self._unconfirmed
        del hosts[source.host][handle]
        if not hosts[source.host]:
            del hosts[source.host]
        self._pooled -= not source.is_confirmed

    def _may_confirm(self, host: str) -> bool:
        return len(self._confirmed.get(host, ())) < MAX_CONFIRMED_PER_HOST

    def _add(self, handle: Handle, source: RecordSource) -> None:
        self._sources[handle] = source
        hosts = self._confirmed if source.is_confirmed else self._unconfirmed
        hosts.setdefault(source.host, {})[handle] = None
        self._pooled += not source.is_confirmed
