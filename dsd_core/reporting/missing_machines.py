"""Says which machine has left and when, and what to do if the model has stopped for it."""

import time
from collections.abc import Iterable, Sequence

from dsd_core.errors import ErrorText
from dsd_core.membership.departures import Departure
from dsd_core.membership.names import with_id
from dsd_core.membership.record import ModelIdentity, PeerRecord, Role, State, is_same_model
from dsd_core.membership.relays import lost_relays, sole_relay
from dsd_core.membership.releases import describe_mismatch, incompatible_with_missing_layers, needed_but_incompatible
from dsd_core.waiting import Reason

MAX_NAMED_MACHINES = 3
_LIMIT_EVENTS: dict[str, str] = {
    Reason.HOURS: "ended its --hours",
    Reason.BATTERY: "went on battery",
    Reason.TRAFFIC: "reached its --traffic-limit",
}
_LIMIT_STATES: dict[str, str] = {
    Reason.HOURS: "outside its --hours",
    Reason.BATTERY: "on battery",
    Reason.TRAFFIC: "at its --traffic-limit",
}
"""The pauses that end by themselves, in words."""


def machine_name(record: PeerRecord) -> str:
    """Return its name, or else its address. Relayed nodes in two homes may have the same address, so theirs gets an id."""
    place = f"the node at {record.addresses[0]}"
    return record.machine.name or (with_id(place, record.peer) if record.relays else place)


def describe_machine(record: PeerRecord) -> str:
    """Return words such as "laptop (layers 14:30)"."""
    span = record.holding.span
    if record.is_incompatible:
        return machine_name(record)
    if record.role is Role.RELAY:
        return f"{machine_name(record)} (a relay)"
    return f"{machine_name(record)} (layers {span.start}:{span.stop})"


def describe_departure(departure: Departure) -> str:
    """Return a clause such as "laptop (layers 14:30) stopped answering at 21:07", in this machine's time zone."""
    return f"{describe_machine(departure.record)} {describe_leaving(departure)}"


def describe_leaving(departure: Departure) -> str:
    what = "was paused or stopped" if departure.is_announced else "stopped answering"
    what = _LIMIT_EVENTS[departure.record.machine.problem] if _has_met_limit(departure) else what
    return f"{what} at {time.strftime('%H:%M', time.localtime(departure.at))}"


def _has_met_limit(departure: Departure) -> bool:
    return departure.record.machine.problem in _LIMIT_EVENTS and departure.record.role is not Role.RELAY


def describe_sole_relay(relay: PeerRecord, behind: Sequence[PeerRecord]) -> str:
    """Put the result of `sole_relay` into words."""
    names = " and ".join(sorted(map(machine_name, behind))) if len(behind) <= MAX_NAMED_MACHINES else f"{len(behind)} machines"
    remedy = "forward the ports in a second home, or add `dsd relay`"
    return f"losing {machine_name(relay)} would end the swarm, since it alone relays for {names}; {remedy}"


def gone_from(model: ModelIdentity, departed: Iterable[Departure]) -> list[Departure]:
    return [each for each in departed if each.record.role is Role.TARGET and is_same_model(each.record.holding, model)]


def missed_machines(model: ModelIdentity, records: Sequence[PeerRecord], departed: Iterable[Departure]) -> list[Departure]:
    """Return the machines that have left with layers that no other holds or loads."""
    gone = gone_from(model, departed)
    absent = {each.record.peer for each in gone}
    present = (record for record in records if record.peer not in absent and record.state is not State.DRAINING)
    held = {layer for record in present if is_same_model(record.holding, model) for layer in record.holding.span}
    return [each for each in gone if not held.issuperset(each.record.holding.span)]


def describe_incompatible(records: Iterable[PeerRecord]) -> ErrorText | None:
    """Name the machines of another protocol among `records`, and say to upgrade. Return None if there is none."""
    machines = {machine_name(record): record for record in records if record.is_incompatible}
    texts = [describe_mismatch(name, record.protocol, record.release) for name, record in sorted(machines.items())]
    named = texts[:MAX_NAMED_MACHINES]
    if not named:
        return None
    remedies = dict.fromkeys(remedy for text in named for remedy in text.remedies)
    return ErrorText(", and ".join(text.cause for text in named), " and ".join(remedies))


def describe_needed_upgrade(
    model: ModelIdentity, records: Sequence[PeerRecord], departed: Sequence[Departure] = ()
) -> ErrorText | None:
    """Name the machines of another protocol, running or stopped, without which `model` is incomplete."""
    stopped = [each.record for each in departed if each.record.is_incompatible]
    members = [*stopped, *records]
    if missed_machines(model, records, departed):  # A machine without the missing layers must not hide the one that has left.
        return describe_incompatible(incompatible_with_missing_layers(model, members))
    return describe_incompatible(needed_but_incompatible(model, members))


def describe_outage(model: ModelIdentity, records: Sequence[PeerRecord], departed: Sequence[Departure]) -> str | None:
    """Name the machines that need an upgrade, the `missed_machines`, or the relay that those were behind, and say what to do.

    Return None if there is none.
    """
    if upgrade := describe_needed_upgrade(model, records, departed):
        return upgrade
    # Peers list departures in different orders, and a reader is told of each new text.
    missed = sorted(missed_machines(model, records, departed), key=_by_layers)[:MAX_NAMED_MACHINES]
    if not missed:
        return None
    if cut_off := [each for each in missed if lost_relays(each, records, departed)]:
        relay = lost_relays(cut_off[0], records, departed)[0]
        return _describe_lost_relay(describe_departure(relay), relay.record, [each.record for each in cut_off])
    it = "it" if len(missed) == 1 else "them"
    if all(map(_has_met_limit, missed)):
        advice = f"wait for {it} to return, or add a machine"
    elif not missed[0].record.swarm:  # `dsd up` runs private swarms.
        advice = f"start {it} again, or another node"
    elif all(each.is_announced for each in missed):
        advice = f"run `dsd resume` or `dsd up` on {it}, or add a machine"
    elif doubted := [record for record in records if record.machine.problem == Reason.ANNOUNCE]:
        advice = f"run `dsd doctor` on {machine_name(doubted[0])}, whose address may have changed, or else check {it}"
    else:
        advice = f"check the power and the network, and run `dsd up` on {it}, or add a machine"
    return ErrorText(" and ".join(map(describe_departure, missed)), advice)


def describe_vacancy(missing: str, relays: Sequence[PeerRecord]) -> ErrorText:
    """Say why no node holds the `missing` layers or model, in a swarm that lists only these machines without layers."""
    if upgrade := describe_incompatible(relays):
        return upgrade
    cause = f"no node holds {missing}"
    if paused := sorted((each for each in relays if each.is_paused), key=machine_name)[:MAX_NAMED_MACHINES]:
        states = (f"{machine_name(each)} is {_describe_pause(each)}" for each in paused)
        by_owner = [machine_name(each) for each in paused if each.machine.problem == Reason.PAUSED]
        remedy = f"run `dsd resume` on {' or '.join(by_owner)}" if by_owner else "wait"
        return ErrorText(f"{cause}: {' and '.join(states)}", remedy, "start DSD on another machine")
    if relays:
        return ErrorText(f"{cause}: the swarm has only relays", "start nodes with a model that join it")
    return ErrorText(f"{cause} yet: a node answers, but is still starting or looking for its swarm", "try again in a moment")


def _describe_pause(record: PeerRecord) -> str:
    return _LIMIT_STATES.get(record.machine.problem, "paused")


def _by_layers(departure: Departure) -> tuple[int, str]:
    return departure.record.holding.span.start, machine_name(departure.record)


def describe_silence(records: Sequence[PeerRecord]) -> str | None:
    """Name the relay that all of a swarm's last `records` depend on, for when no peer answers. Return None if there is none."""
    if found := sole_relay(records):
        return _describe_lost_relay(f"{machine_name(found[0])} does not answer at {found[0].addresses[0]}", *found)
    return None


def _describe_lost_relay(event: str, relay: PeerRecord, behind: Sequence[PeerRecord]) -> str:
    names = " and ".join(sorted(map(machine_name, behind))[:MAX_NAMED_MACHINES])
    cause = f"{event}, and was the relay for {names}"
    return ErrorText(cause, f"start DSD on {machine_name(relay)} again", "check the network to it")
