"""Which members have left the swarm or stopped answering, and when, so that users can be told which machine is missing."""

import math
from dataclasses import dataclass

from dsd_core.membership.events import ForwardedRecord
from dsd_core.membership.ids import Handle
from dsd_core.membership.record import PeerRecord, Role, SignedRecord, State
from dsd_core.membership.table import Member

MAX_DEPARTURES = 8
"""The most departures that a node remembers. Each is a whole record in every peer list."""
REMEMBER_SECONDS = 86_400.0
TOGETHER_SECONDS = 180.0
"""Members that were last heard within this time of each other have probably vanished for one reason."""


@dataclass(frozen=True, slots=True)
class Departure:
    """A machine that has left, or that no member can reach."""

    record: PeerRecord
    """The member's last record, with its name and its layers."""
    at: float
    """When it announced that it leaves, or else was last heard from, in Unix time on this machine's clock."""

    @property
    def is_announced(self) -> bool:
        """Whether it was paused or stopped. Otherwise it has crashed, or lost its power or its network."""
        return self.record.state is State.DRAINING or self.record.placement.is_leaving


class DepartureLog:
    """One peer's memory of departures. A departure begins with the first suspicion, and ends with a newer record."""

    def __init__(self) -> None:
        self._contact_at: dict[Handle, float] = {}
        """When this peer last exchanged gossip with each member."""
        self.calm_at = -math.inf
        """When the swarm was last calm. All members were alive then, since each was pinged by its predecessor."""
        self._departed: dict[tuple[Handle, Role], tuple[SignedRecord, float]] = {}
        """A paused member has left as a stage, and may later leave as a relay too."""

    def recent(self, now: float) -> list[ForwardedRecord]:
        """Return the last record of each departed member, with the seconds since it left. The latest is first."""
        found = (ForwardedRecord(signed, now - at) for signed, at in self._departed.values() if now - at < REMEMBER_SECONDS)
        return sorted(found, key=lambda last: last.age_seconds)

    def note_contact(self, handle: Handle, now: float) -> None:
        self._contact_at[handle] = now

    def note_record(self, signed: SignedRecord, now: float) -> None:
        """Note a member's new record, which either announces that it leaves, or shows that it is there."""
        earlier = self._departed.pop((signed.record.handle, signed.record.role), None)
        if signed.record.role is not Role.RELAY:
            self.forget(signed.record.handle)
        if signed.record.state is State.DRAINING:
            self.add(signed, earlier[1] if earlier else now)

    def note_silence(self, member: Member) -> None:
        handle = member.record.handle
        if (handle, member.record.role) not in self._departed:
            self.add(member.signed, max(member.signed_at, self._contact_at.get(handle, -math.inf), self.calm_at))

    def note_removal(self, handle: Handle) -> None:
        self._contact_at.pop(handle, None)

    def forget(self, handle: Handle) -> None:
        for role in Role:
            self._departed.pop((handle, role), None)

    def add(self, signed: SignedRecord, at: float) -> None:
        self._departed[signed.record.handle, signed.record.role] = signed, at
        if len(self._departed) > MAX_DEPARTURES:
            del self._departed[min(self._departed, key=lambda key: self._departed[key][1])]
