"""The membership table: the current record of each peer, and tombstones for removed peers."""

from bisect import bisect_left, bisect_right, insort
from collections.abc import ItemsView, Iterable, Iterator
from dataclasses import dataclass

from dsd_core.address import Address
from dsd_core.errors import OutOfCapacity, Refused
from dsd_core.membership.host_quotas import HostQuotas, RecordSource
from dsd_core.membership.ids import Handle
from dsd_core.membership.record import PeerRecord, SignedRecord

MAX_MEMBERS = 4096
"""The maximum number of peers in the membership table."""
MAX_GONE = 4 * MAX_MEMBERS
"""The maximum number of tombstones, which keep old records of removed peers from being accepted again."""
MOVE_SECONDS = 60.0
"""Seconds before a peer may return to its previous addresses. Two nodes that share a key would otherwise flap forever."""


@dataclass(frozen=True, slots=True)
class Member:
    """An entry of the membership table: a peer's signed record and its local timestamps."""

    signed: SignedRecord
    came_at: float
    signed_at: float
    """The signing time, estimated from the age that the forwarder reported. It affects only how long the record is spread."""
    left: tuple[Address, ...] = ()
    """The peer's previous addresses."""
    moved_at: float = 0.0

    @property
    def record(self) -> PeerRecord:
        return self.signed.record

    @property
    def sequence(self) -> int:
        return self.signed.record.sequence

    def is_expired(self, now: float) -> bool:
        return self.came_at + self.signed.record.ttl_seconds <= now


@dataclass(frozen=True, slots=True)
class Tombstone:
    """A tombstone for a removed peer. Its records up to and including `sequence` are rejected."""

    sequence: int
    is_dead: bool
    """Whether the peer was detected as failed. Otherwise its record expired."""
    signed: SignedRecord | None = None
    """A confirmed peer's last record. It proves to that peer which sequence number it has to exceed."""


class Table:
    """The newest known record of each peer.

    Regardless of the sender, the table rejects lower sequence numbers, a second record with the same number, and records that
    are no newer than the peer's tombstone.
    """

    def __init__(self, swarm: bytes = b"") -> None:
        self._swarm = swarm
        self._members: dict[Handle, Member] = {}
        self._order: list[Handle] = []
        self.hosts = HostQuotas()
        self.suspected: dict[Handle, float] = {}
        """The unresponsive members, each with its deadline for refuting the suspicion."""
        self._gone: dict[Handle, Tombstone] = {}
        """The tombstones of removed peers, oldest first."""

    def __len__(self) -> int:
        return len(self._members)

    def __iter__(self) -> Iterator[Handle]:
        return iter(self._members)

    def __getitem__(self, handle: Handle) -> Member:
        return self._members[handle]

    def items(self) -> ItemsView[Handle, Member]:
        return self._members.items()

    def get(self, handle: Handle) -> Member | None:
        return self._members.get(handle)

    def gone(self, handle: Handle) -> Tombstone | None:
        return self._gone.get(handle)

    def check(self, signed: SignedRecord, now: float) -> None:
        """Check that a record would be admitted, without verifying its signature.

        Raise Refused if it is stale, known, conflicting or from another swarm, and OutOfCapacity if the table is full.
        """
        record = signed.record
        if record.swarm != self._swarm:
            raise Refused(f"{record.peer} belongs to another swarm", "use that swarm's join token")
        member, gone = self._members.get(record.handle), self._gone.get(record.handle)
        if gone and record.sequence <= gone.sequence:
            raise Refused(f"record {record.sequence} of {record.peer} predates its removal", "only a newer one is accepted")
        if member is None:
            if len(self._members) >= MAX_MEMBERS:
                raise OutOfCapacity(f"{MAX_MEMBERS} peers are known already", "try again later")
            return
        _require_newer(member, signed)
        if _moves_back(member, record, now):
            raise Refused(f"{record.peer} is running at two addresses", "give each node a --data-dir of its own")

    def admit(self, signed: SignedRecord, age_seconds: float, now: float, source: RecordSource | None = None) -> Member | None:
        """Store a record whose signature has been verified, and return the member that was evicted for it, if any.

        Raise the same errors as `check`, and OutOfCapacity if `source` has used up its quota.
        """
        self.check(signed, now)
        record, old = signed.record, self._members.get(signed.record.handle)
        evicted = None
        if old is None:
            if source is not None and (handle := self.hosts.charge(record.handle, source)) is not None:
                # It has not failed, so its current record may come back.
                evicted = self._bury(handle, Tombstone(self._members[handle].sequence - 1, is_dead=False))
            insort(self._order, record.handle)
        left, moved_at = _last_move(old, record, now)
        signed_at = now - min(max(age_seconds, 0.0), record.ttl_seconds)
        self._members[record.handle] = Member(signed, now, signed_at, left, moved_at)
        self._gone.pop(record.handle, None)
        self.suspected.pop(record.handle, None)
        return evicted

    def remove(self, handle: Handle, *, is_dead: bool) -> Member:
        """Remove and return a member, leaving a tombstone with its highest sequence number."""
        member = self._members[handle]
        proof = member.signed if self.hosts.is_confirmed(handle) else None
        return self._bury(handle, Tombstone(member.sequence, is_dead, proof))

    def _bury(self, handle: Handle, tombstone: Tombstone) -> Member:
        member = self._members.pop(handle)
        self.hosts.release(handle)
        self.suspected.pop(handle, None)
        del self._order[bisect_left(self._order, handle)]
        self._gone[handle] = tombstone
        if len(self._gone) > MAX_GONE:
            del self._gone[next(iter(self._gone))]
        return member

    def slice(self, start: int, count: int) -> tuple[Handle, Handle, list[Handle]]:
        """Return `(first, end, handles)`: up to `count` sorted handles from index `start`, which cover [first, end).

        The ranges of successive slices leave no gap. An empty `end` means no upper bound.
        """
        found = self._order[start : start + count]
        first = self._order[start] if start else Handle(b"")
        end = self._order[start + count] if start + count < len(self._order) else Handle(b"")
        return first, end, found

    def after(self, handle: Handle) -> Member | None:
        """Return the next other member in the ring of sorted handles, if there is one."""
        following = self._order[bisect_right(self._order, handle) % len(self._order)] if self._order else handle
        return None if following == handle else self._members[following]

    def between(self, first: Handle, end: Handle) -> list[Handle]:
        stop = bisect_left(self._order, end) if end else len(self._order)
        return self._order[bisect_left(self._order, first) : stop]

    def sequences(self, handles: Iterable[Handle]) -> dict[Handle, int]:
        return {handle: self._members[handle].sequence for handle in handles}


def _require_newer(member: Member, signed: SignedRecord) -> None:
    record = signed.record
    if record.sequence < member.sequence:
        raise Refused(f"record {record.sequence} of {record.peer} is old", f"{member.sequence} is known")
    if record.sequence == member.sequence and signed.content != member.signed.content:
        raise Refused(f"{record.peer} signed two records with sequence {record.sequence}", "the first is kept")
    if record.sequence == member.sequence:
        raise Refused(f"record {record.sequence} of {record.peer} is known")


def is_move(before: tuple[Address, ...], after: tuple[Address, ...]) -> bool:
    """Return whether two lists of addresses are of different places. Reordering them, or toggling a VPN, is no move."""
    return not (set(before) <= set(after) or set(after) <= set(before))


def _last_move(old: Member | None, record: PeerRecord, now: float) -> tuple[tuple[Address, ...], float]:
    if old is None:
        return (), 0.0
    return (old.record.addresses, now) if is_move(old.record.addresses, record.addresses) else (old.left, old.moved_at)


def _moves_back(member: Member, record: PeerRecord, now: float) -> bool:
    back = record.addresses == member.left and is_move(member.record.addresses, record.addresses)
    return back and now - member.moved_at < MOVE_SECONDS
