"""Which release of DSD a peer runs. Up to 0.5.0 a record names none, but its protocol and its fields tell."""

import re

from dsd_core.membership.record import PeerRecord, State

_RELEASE_BY_PROTOCOL = {1: "0.1.0", 2: "0.1.0", 4: "0.2.0", 6: "0.3.0", 7: "0.5.0"}


def release_of(record: PeerRecord) -> str:
    """Return a release such as "0.4.0", or "" if the record does not tell."""
    if record.release:
        return record.release
    protocol = max(record.protocol_versions)
    # 0.4.0 has the protocol of 0.3.0, and added these fields.
    if protocol == 6 and (record.placement.profile or record.machine.layout or record.adapters):
        return "0.4.0"
    if protocol == 6 and record.state is State.JOINING:  # It has no layout yet.
        return "0.3.0 or 0.4.0"
    return _RELEASE_BY_PROTOCOL.get(protocol, "")


def release_order(release: str) -> tuple[int, ...]:
    """Return a key that sorts earlier releases first."""
    return tuple(map(int, re.findall("[0-9]+", release)[:3]))


def describe_member(record: PeerRecord) -> str:
    """Return words such as "east, DSD 0.4.0", for the log."""
    return f"{record.machine.name or record.addresses[0]}, DSD {release_of(record) or 'of an unknown release'}"
