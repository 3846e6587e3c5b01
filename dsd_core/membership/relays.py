"""Which machines a swarm's connections depend on, and which lost relay has cut a machine off."""

from collections.abc import Iterable, Sequence

from dsd_core.address import Address
from dsd_core.membership.departures import TOGETHER_SECONDS, Departure
from dsd_core.membership.record import NOT_DIALLABLE, PeerRecord, Reachability, Role


def runs_relay(record: PeerRecord, relay: Address) -> bool:
    """Return whether `relay` is at this peer's host. A record does not state the port of its own relay."""
    return record.reachability not in NOT_DIALLABLE and any(address.host == relay.host for address in record.addresses)


def sole_relay(records: Sequence[PeerRecord]) -> tuple[PeerRecord, list[PeerRecord]] | None:
    """Return the machine whose loss would disconnect the swarm, with the machines behind it, or None if there is none.

    `records` are those of all live members, including relays. A node registers with two relays if it can, so if only one is in
    use, no other works.
    """
    machines = [record for record in records if not record.is_second]
    behind = [record for record in machines if record.reachability is Reachability.RELAYED and record.relays]
    relays = {relay for record in behind for relay in record.relays}
    if not behind or any(len(record.relays) > 1 for record in behind):
        return None
    return next(((record, behind) for record in machines if all(runs_relay(record, relay) for relay in relays)), None)


def lost_relays(silent: Departure, records: Iterable[PeerRecord], departed: Sequence[Departure]) -> list[Departure]:
    """Return the departures of all relays of a machine, or none if they do not explain its silence."""
    relays = silent.record.relays
    if silent.is_announced or any(relay in record.relays for record in records for relay in relays):
        return []
    # A machine that pauses gives up only its layers. One that fell silent long before its relay has a fault of its own.
    ended = [each for each in departed if each.record.role is Role.RELAY or not each.record.is_paused]
    ended = [each for each in ended if each.at <= silent.at + TOGETHER_SECONDS]
    lost = [next((each for each in ended if runs_relay(each.record, relay)), None) for relay in relays]
    return list(filter(None, lost)) if all(lost) else []
