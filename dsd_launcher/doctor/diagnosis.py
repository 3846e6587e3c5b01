"""Turns the facts about a subject into findings, with the likeliest cause first. It does no I/O."""

import re
from collections.abc import Iterable, Iterator
from dataclasses import replace
from itertools import combinations

from dsd_client.swarm.peers.swarm_listing import SwarmListing
from dsd_core.errors import DsdError, Refused
from dsd_core.local_state.home_files import Phase
from dsd_core.membership.record import NOT_DIALLABLE, PeerRecord, Role, State
from dsd_core.membership.relays import runs_relay, sole_relay
from dsd_core.membership.releases import describe_mismatch, needed_but_incompatible, release_order
from dsd_core.network.links.scopes import Scope, scope_of
from dsd_core.planning.partition.members import members_of
from dsd_core.planning.partition.shortfall import missing_memory
from dsd_core.planning.partition.weak_points import WeakPoints
from dsd_core.reporting.missing_machines import describe_leaving, describe_sole_relay, machine_name, missed_machines
from dsd_core.sizes import GIB, format_bytes
from dsd_core.waiting import Reason, describe_problem
from dsd_launcher.doctor.facts import Facts, ListedMachine
from dsd_launcher.output import printable
from dsd_node.commands.findings import Finding, Level
from dsd_node.reachability.announced_address import WITHOUT_PORTS, dns_advice, doubt_of, is_behind_cgnat, is_numeric_public

FULL_DISK_BYTES, LOW_DISK_BYTES = GIB // 16, GIB
"""The free space below which DSD may fail to save its state, and below which two more layers of a large model do not fit."""
SLOW_FACTOR, SLOW_SECONDS = 4.0, 0.1
"""A bottleneck is a fault if it takes this many times as long as the other stages together, and long enough to be felt."""


def diagnose(facts: Facts) -> list[Finding]:
    """Return the findings, worst first. Within a level, a check precedes those that would only show its consequences."""
    checks = [_refusals, _protocols, _machine, _disk, _launcher, _cut_off, _address, _absences, _node, _problems, _paths]
    checks += [_layers, _second_model, _pairing, _releases, _bottleneck, _relays]
    if not facts.name:  # No members were examined.
        checks = [_machine, _disk, _second_model, _pairing]
    found = [finding for check in checks for finding in check(facts)]
    found = [replace(each, says=printable(each.says), machine=printable(each.machine)) for each in found]
    return sorted(dict.fromkeys(found), key=lambda finding: list(Level).index(finding.level))


def _stages(facts: Facts) -> SwarmListing:
    return SwarmListing(tuple(record for record in facts.swarm.present if record.role is Role.TARGET), facts.swarm.order)


def _gravity(facts: Facts) -> Level:
    """Return the level of a machine's fault, which is only a warning while the others serve the model."""
    stages = _stages(facts)
    model = stages.default()
    return Level.WARNING if model and stages.is_ready(model) else Level.WRONG


def _others(facts: Facts) -> list[PeerRecord]:
    return [record for record in facts.swarm.present if record.peer != facts.peer]


def _is_refusal(error: DsdError | None) -> bool:
    """Another key at a member's address refuses nothing: many homes use the same private addresses."""
    return isinstance(error, Refused) and not (error.is_impostor or error.is_loading)


def _restart(facts: Facts) -> str:
    return f"restart it with `dsd down` and {facts.start_command}"


def _names(records: Iterable[PeerRecord]) -> str:
    return " and ".join(sorted(map(machine_name, records)))


# -- this machine ----------------------------------------------------------------------------------------------------------


def _machine(facts: Facts) -> Iterator[Finding]:
    yield from (replace(check, machine=facts.name) for check in facts.checks)
    if not facts.has_network and _gravity(facts) is Level.WRONG:
        yield Finding("network", Level.WRONG, "it has no network address; connect its cable, Wi-Fi or VPN", facts.name)


def _disk(facts: Facts) -> Iterator[Finding]:
    for directory, free in facts.free_bytes.items():
        level = Level.WRONG if free < FULL_DISK_BYTES else Level.WARNING if free < LOW_DISK_BYTES else Level.OK
        advice = "" if level is Level.OK else "; `dsd models` shows what DSD stores, and `dsd rm` frees it"
        yield Finding("disk", level, f"{format_bytes(free)} free in {directory}{advice}", facts.name)


def _launcher(facts: Facts) -> Iterator[Finding]:
    if facts.state is None:
        level = _gravity(facts) if facts.peer else Level.WARNING
        yield Finding("node", level, "DSD is stopped; `dsd up` starts it, and `dsd logs` shows how it ended", facts.name)
    elif facts.state.phase == Phase.RESTARTING:
        yield Finding("node", Level.WRONG, facts.state.detail, facts.name)
    elif facts.state.phase == Phase.SERVING and any(each.peer == facts.peer for each in facts.swarm.seed_failures):
        yield Finding("node", Level.WRONG, f"its node runs, but does not answer; {_restart(facts)}", facts.name)


def _second_model(facts: Facts) -> Iterator[Finding]:
    if facts.state and (phase := facts.state.second_phase):
        is_starting = phase in (Phase.STARTING, Phase.LOADING)
        level = Level.OK if phase == Phase.SERVING else Level.NOTE if is_starting else Level.WARNING
        yield Finding("--also", level, f"{phase}: {facts.state.second_detail}", facts.name)


def _pairing(facts: Facts) -> Iterator[Finding]:
    """No member can test this port, since only paired devices connect to it."""
    if facts.state and (port := facts.state.paired_port):
        yield Finding("pairing", Level.NOTE, f"if a phone cannot connect, allow TCP port {port} in the firewall", facts.name)


def _cut_off(facts: Facts) -> Iterator[Finding]:
    """Pass on a problem that keeps the node from its swarm, which is why members look absent."""
    own = next((record for record in facts.swarm.present if record.peer == facts.peer), None)
    if facts.state and facts.state.problem and (own is None or own.machine.problem == Reason.LOCAL_NETWORK):
        yield Finding("node", _gravity(facts), facts.state.problem, machine_name(own) if own else facts.name)


def _node(facts: Facts) -> Iterator[Finding]:
    """Pass on what the node itself waits for. If that mentions another member's address, that member is the one to look at."""
    is_paused = any(record.peer == facts.peer and record.is_paused for record in facts.swarm.present)
    if facts.state is None or is_paused:
        return
    if facts.state.phase == Phase.STARTING:
        yield Finding("node", Level.NOTE, "it is starting", facts.name)
    if says := facts.state.detail if facts.state.phase == Phase.WAITING else "":
        hosts = re.findall(r"([\w.-]+):\d+", says)
        named = [each for each in _others(facts) if each.reachability not in NOT_DIALLABLE and each.addresses[0].host in hosts]
        yield Finding("node", Level.WRONG, f"{facts.name} waits, because {says}", _names(named) or facts.name)


def _address(facts: Facts) -> Iterator[Finding]:
    address, name = facts.address, facts.name
    if address is None:
        if is_behind_cgnat(facts.router_host):
            says = "the router is behind CGNAT or a second router, so it cannot forward a port; if no home can"
            yield Finding("CGNAT", Level.NOTE, f"{says}, {WITHOUT_PORTS}", name)
        elif facts.router_host:
            yield Finding("CGNAT", Level.OK, "none: the router has a public address", name)
        return
    announced = address.announced
    remedy = f"forward TCP port {announced.port} and the relay's port to it; if the router shows another address (CGNAT)"
    if doubt := doubt_of(address):
        yield Finding("address", Level.WRONG if doubt.is_certain else _gravity(facts), doubt.message, name)
    elif any(record.peer == facts.peer and record.reachability in NOT_DIALLABLE for record in facts.swarm.present):
        yield Finding("address", Level.WARNING, f"members cannot dial {announced}; {remedy}, {WITHOUT_PORTS}", name)
    elif address.works or address.is_local:
        yield Finding("address", Level.OK, f"{announced} leads here", name)
    else:
        says = f"no member is connected through {announced}, so it is untested; {remedy}, {WITHOUT_PORTS}"
        yield Finding("address", Level.NOTE, says, name)
    if is_numeric_public(announced) and not doubt:
        yield Finding("address", Level.NOTE, dns_advice(announced), name)


# -- the members -----------------------------------------------------------------------------------------------------------


def _refusals(facts: Facts) -> Iterator[Finding]:
    for member in facts.swarm.members:
        if member.error and _is_refusal(member.error):
            yield Finding("admission", _gravity(facts), str(member.error), machine_name(member.record))
    for seed in () if _others(facts) else facts.swarm.seed_failures:
        if _is_refusal(seed.error):
            yield Finding("admission", Level.WRONG, str(seed.error), facts.name)


def _protocols(facts: Facts) -> Iterator[Finding]:
    for record in facts.swarm.present:
        if record.is_incompatible and record.peer == facts.peer:
            says = f"its node runs another release than this command; {_restart(facts)}"
            yield Finding("release", Level.WRONG, says, machine_name(record))
        elif record.is_incompatible:
            says = describe_mismatch("it", record.protocol, record.release)
            yield Finding("release", _gravity(facts), says, machine_name(record))


def _absences(facts: Facts) -> Iterator[Finding]:
    """Name the machines that serve no more. Several silent ones have one cause: their relay, or this machine's network."""
    swarm, gravity = facts.swarm, _gravity(facts)
    absent = [each for each in swarm.members if each.record not in swarm.present and not _is_refusal(each.error)]
    absent = [each for each in absent if each.record.peer != facts.peer]
    silent = [each.record for each in absent if not (each.departure and each.departure.is_announced)]
    relays = [each for each in absent if _behind(each, facts)]
    for relay in relays:
        what = describe_leaving(relay.departure) if relay.departure else "does not answer"
        says = f"it {what}, and was the relay for {_names(_behind(relay, facts))}"
        command = "dsd relay" if relay.record.role is Role.RELAY and not relay.record.is_paused else "dsd doctor"
        advice = f"it is off or its address has changed, unless this home is offline; run `{command}` there"
        yield Finding("relay", gravity, f"{says}; {advice}", machine_name(relay.record))
    if len(silent) > 1 and not relays and not _others(facts):
        yield Finding("network", gravity, f"it has lost {_names(silent)}; check its own network and router first", facts.name)
    if not absent and not _others(facts):
        yield from _silent_seeds(facts)

    cut_off = [record for relay in relays for record in (relay.record, *_behind(relay, facts))]
    absent = [each for each in absent if each.record not in cut_off]
    absent += [each for each in swarm.members if each.record in swarm.present and each.record.is_paused]
    model = _stages(facts).default()
    needed = missed_machines(model, swarm.present, [each.departure for each in absent if each.departure]) if model else []
    for member in sorted(absent, key=lambda each: each.departure is not None and each.departure not in needed):
        name = machine_name(member.record)
        if member.record in silent:
            what = describe_leaving(member.departure) if member.departure else "does not answer"
            yield Finding("machine", gravity, f"it {what}; check its power, its network and its firewall", name)
        else:
            what = describe_leaving(member.departure) if member.departure else "is paused"
            ends_by_itself = member.record.is_paused and member.record.machine.problem != Reason.PAUSED
            advice = "wait for them" if ends_by_itself else "run `dsd resume` or `dsd up` there"
            yield Finding("machine", gravity if gravity is Level.WRONG else Level.NOTE, f"it {what}; {advice}", name)


def _behind(relay: ListedMachine, facts: Facts) -> list[PeerRecord]:
    """Return the machines that have no relay but this member. One that has noticed the loss lists none any more."""
    if relay.record.reachability in NOT_DIALLABLE or scope_of(relay.record.addresses[0].host) is not Scope.INTERNET:
        return []
    relayed = (each.record for each in facts.swarm.members if each.record.reachability in NOT_DIALLABLE)
    return [record for record in relayed if all(runs_relay(relay.record, address) for address in record.relays)]


def _silent_seeds(facts: Facts) -> Iterator[Finding]:
    """Explain why this machine knows no member. A founder may simply be the first."""
    seeds = [seed for seed in facts.swarm.seed_failures if seed.peer is None or seed.peer != facts.peer]
    if any(_is_refusal(seed.error) for seed in seeds):
        return
    # Where the way in is public, a private address is that of a member in another home, and never answered here.
    public = [seed for seed in seeds if scope_of(seed.address.host) is Scope.INTERNET]
    for seed in sorted(public or seeds, key=lambda seed: seed.peer != facts.swarm.founder):
        name = "the founder" if seed.peer and seed.peer == facts.swarm.founder else f"the node at {seed.address}"
        causes = "it is off, its port is not forwarded, its address has changed, or it is behind CGNAT"
        if scope_of(seed.address.host) is not Scope.INTERNET:
            causes = "it is off, or outside this LAN or VPN, where that private address does not work"
        says = f"it does not answer at {seed.address}: {causes}; run `dsd doctor` there"
        yield Finding("machine", _gravity(facts), says, name)
    if not seeds and not facts.is_founder:
        says = "it finds no machine of its swarm on the LAN; start one, or name it with `dsd up --join HOST`"
        yield Finding("network", _gravity(facts), says, facts.name)


def _problems(facts: Facts) -> Iterator[Finding]:
    for record in facts.swarm.present:
        is_own, code = record.peer == facts.peer, record.machine.problem
        has_own_check = is_own and code in (Reason.ANNOUNCE, Reason.GPU_MEMORY)
        if (says := describe_problem(code)) and not record.is_paused and not has_own_check:
            says = facts.state.problem or says if is_own and facts.state else says
            yield Finding("node", _gravity(facts), says, machine_name(record))
        if record.machine.link_problem:
            yield Finding("path", Level.WARNING, record.machine.link_problem, machine_name(record))


def _paths(facts: Facts) -> Iterator[Finding]:
    swarm = facts.swarm
    for callee in swarm.present:
        callers = [record for record in swarm.present if swarm.paths.get((record.peer, callee.peer)) is False]
        if callers:
            says = f"{_names(callers)} cannot reach it; check the firewalls for TCP port {callee.addresses[0].port}"
            yield Finding("path", Level.WRONG, says, machine_name(callee))
    for one, other in combinations(swarm.present, 2):
        tested = {swarm.paths.get((one.peer, other.peer)), swarm.paths.get((other.peer, one.peer))}
        if True in tested and False not in tested:
            yield _working_path(one, other)
    if not any(record.peer == facts.peer for record in swarm.present):
        for member in (each for each in swarm.members if each.error is None):
            says = f"{member.round_trip_seconds * 1000:.0f} ms to {machine_name(member.record)}"
            yield Finding("path", Level.OK, f"{says}, relayed" if member.is_relayed else says, facts.name)


def _working_path(one: PeerRecord, other: PeerRecord) -> Finding:
    says = f"{_names([one, other])} reach each other"
    if seconds := one.round_trips.get(other.handle) or other.round_trips.get(one.handle):
        says += f" in {seconds * 1000:.0f} ms"
    if not (one.relays and other.relays):
        return Finding("path", Level.OK, says)
    if other.handle in one.nat.relayed or one.handle in other.nat.relayed:
        return Finding("path", Level.NOTE, f"{says}, but through a relay; enable UPnP or forward a port in one of their homes")
    is_direct = other.handle in one.nat.direct or one.handle in other.nat.direct
    return Finding("path", Level.OK, f"{says}, directly" if is_direct else says)


def _relays(facts: Facts) -> Iterator[Finding]:
    for record in facts.swarm.present:
        if saturation := record.nat.saturation:
            says = f"its relay is saturated at {saturation.megabits:g} Mbit/s; raise its --relay-bandwidth, or add a relay"
            yield Finding("relay", Level.WARNING, says, machine_name(record))
    if found := sole_relay(facts.swarm.present):
        yield Finding("relay", Level.NOTE, describe_sole_relay(*found))


def _releases(facts: Facts) -> Iterator[Finding]:
    if any(record.is_incompatible for record in facts.swarm.present):
        return
    releases = {machine_name(record): record.release for record in facts.swarm.present if record.release}
    releases = ({facts.name: facts.release} if facts.release else {}) | releases
    newest = max([facts.release, *releases.values()], key=release_order)
    older = {name: release for name, release in releases.items() if release_order(release) < release_order(newest)}
    for name, release in older.items():
        advice = _restart(facts) if (name, newest) == (facts.name, facts.release) else "upgrade it"
        yield Finding("release", Level.WARNING, f"it runs DSD {release}, not {newest}; {advice}", name)
    if newest and not older:
        yield Finding("release", Level.OK, f"DSD {newest} on all machines that answer")


# -- the model -------------------------------------------------------------------------------------------------------------


def _layers(facts: Facts) -> Iterator[Finding]:
    stages = _stages(facts)
    if (model := stages.default()) is None:
        yield Finding("layers", Level.WRONG, "no machine that answers serves a model")
        return
    holders, name, present = stages.holders(model), model.names[0], facts.swarm.present
    if stages.is_ready(model):
        yield Finding("layers", Level.OK, f"all {holders[0].holding.num_layers} of {name} are served")
    elif outdated := needed_but_incompatible(model, present):
        yield Finding("layers", Level.WRONG, f"{name} is incomplete until all machines run one release", _names(outdated))
    elif lost := [each.record for each in facts.swarm.members if each.record not in present and _behind(each, facts)]:
        yield Finding("layers", Level.WRONG, f"{name} is incomplete while the homes are cut off", _names(lost))
    elif missing := missing_memory(holders, model):
        advice = "add a machine, choose a smaller model, or raise --memory where that limit is set"
        says = f"{format_bytes(missing)} too little for {name}; {advice}"
        yield Finding("memory", Level.WRONG, says, _names(holders))
    elif loading := [record for record in holders if record.state is State.JOINING or record.placement.next_span]:
        for record in loading:
            done, total = record.machine.loaded_bytes, record.machine.bytes_to_load
            progress = f", {100 * done // total}% of {format_bytes(total)}" if total else ""
            yield Finding("layers", Level.WRONG, f"it is still loading its layers{progress}; wait for it", machine_name(record))
    else:
        yield Finding("layers", Level.WRONG, f"their layers of {name} form no pipeline; see `dsd status`", _names(holders))


def _bottleneck(facts: Facts) -> Iterator[Finding]:
    stages = _stages(facts)
    if (model := stages.default()) is None or not stages.is_ready(model):
        return
    records = {str(record.peer): record for record in stages.holders(model) if record.state is State.SERVING}
    num_layers, members = next(iter(records.values())).holding.num_layers, members_of(records.values())
    used = {each.peer: each for each in members if not records[each.peer].placement.is_spare}
    computing = {peer: each.speed.seconds(each.span, num_layers, each.profile) for peer, each in used.items()}
    busy = {peer: 1 / each.holding(each.span, num_layers).rate for peer, each in used.items()}
    for peer, limit in WeakPoints.of(members, num_layers).bottlenecks.items():
        if peer not in used or len(used[peer].span) == num_layers:
            continue
        times, layers = busy if limit == "uplink" else computing, len(used[peer].span)
        seconds, rest_seconds = times[peer], sum(times.values()) - times[peer]
        part = "uplink" if limit == "uplink" else records[peer].machine.gpu or "CPU"
        says = f"its {part} takes {seconds * 1000:.0f} ms of a round, and the other stages {rest_seconds * 1000:.0f} ms"
        # A machine that holds most of the layers may well take most of the time.
        is_slow = seconds > max(SLOW_SECONDS, SLOW_FACTOR * rest_seconds * max(1, layers / (num_layers - layers)))
        advice = "; run `dsd doctor` there, or add a machine that takes its layers" if is_slow else ""
        yield Finding("bottleneck", Level.WARNING if is_slow else Level.OK, says + advice, machine_name(records[peer]))
