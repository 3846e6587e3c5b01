"""Finds out whether a node's --announce address still leads to it. Only members and the home's own router are asked.

The router needs no NAT loopback. But without it, only `dsd-client status` on another network shows if the relay's port is open.
"""

import asyncio
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from ipaddress import ip_address, ip_network
from pathlib import Path

from dsd_core.address import Address
from dsd_core.errors import DsdError
from dsd_core.membership.departures import TOGETHER_SECONDS, Departure
from dsd_core.membership.ids import PeerId
from dsd_core.membership.links import are_neighbours
from dsd_core.membership.record import PeerRecord, Reachability
from dsd_core.network import private_file
from dsd_core.network.links.interfaces import local_hosts
from dsd_core.network.links.scopes import Scope, scope_of
from dsd_core.network.tls.certificates import peer_id_at
from dsd_node.reachability.hosts import resolve

DOUBT_FILE = "address-warning.txt"
"""A file in the data directory while the node's address is in doubt, so that `invite` and the next start know."""
CGNAT_RANGE = ip_network("100.64.0.0/10")
DIAL_SECONDS = 3.0
WITHOUT_PORTS = "use a VPN such as Tailscale, or `dsd relay` on a server"


@dataclass(frozen=True, slots=True)
class AddressFacts:
    """The evidence for and against an announced address."""

    announced: Address
    works: bool = False
    """A member outside the LAN is connected through it, or this node's key answers there."""
    vanished: tuple[str, ...] = ()
    """The members outside the LAN that fell silent last, if none is left."""
    was_doubted: bool = False
    hosts: tuple[str, ...] = ()
    """The IP addresses that it resolves to."""
    is_local: bool = False
    """Whether the address belongs to an interface of this machine, such as a VPN's."""
    router_host: str | None = None
    """The router's outer address by UPnP: "" if it says that it has no public one, and None if it does not answer."""
    seen_host: str | None = None
    """The source address that a member outside the LAN sees."""


@dataclass(frozen=True, slots=True)
class Doubt:
    message: str
    is_certain: bool = True


def evidence_of_members(
    announced: Address, peer: PeerId, records: Sequence[PeerRecord], departed: Sequence[Departure], data_dir: Path | None
) -> AddressFacts:
    """Return what the live members and the departures show about the address of `peer`. Nothing is sent."""
    own = next((record for record in records if record.peer == peer), None)

    def is_outside(record: PeerRecord) -> bool:
        is_near = own is not None and are_neighbours(own.adapters, own.handle, record.adapters, record.handle)
        return record.peer != peer and not is_near

    outside = list(filter(is_outside, records))
    relays_them = any(relay.host == announced.host for record in outside for relay in record.relays)
    is_tested = bool(outside) and own is not None and own.reachability is Reachability.DIRECT
    # Members register with a relay only once it has a record, so until then their silence says nothing of the address.
    silent = [] if outside or own is None else [each for each in departed if not each.is_announced and is_outside(each.record)]
    last_at = max((each.at for each in silent), default=0.0)
    vanished = (each.record for each in silent if last_at - each.at < TOGETHER_SECONDS)
    names = tuple(sorted({record.machine.name or str(record.addresses[0]) for record in vanished}))
    return AddressFacts(announced, relays_them or is_tested, names, f" {announced} " in saved_doubt(data_dir))


async def investigate(facts: AddressFacts, peer: PeerId, router_host: str | None, seen_host: str | None) -> AddressFacts:
    """Resolve the address, and dial it if it is in doubt. No answer proves nothing, since many routers have no NAT loopback."""
    hosts = tuple(await resolve(facts.announced))
    is_local = not set(hosts).isdisjoint(await asyncio.to_thread(local_hosts))
    facts = replace(facts, hosts=hosts, is_local=is_local, router_host=router_host, seen_host=seen_host)
    if hosts and router_host not in hosts and doubt_of(facts):
        with suppress(DsdError):
            return replace(facts, works=await peer_id_at(facts.announced, DIAL_SECONDS) == peer)
    return facts


def doubt_of(facts: AddressFacts) -> Doubt | None:
    """Return what speaks against the address, or None."""
    if facts.works or facts.is_local:
        return None
    address = f"the --announce address {facts.announced}"
    if not facts.hosts:
        return Doubt(f"{address} does not resolve; check the name, and this machine's network")
    if ip_address(facts.hosts[0]) in CGNAT_RANGE:
        return Doubt(f"{address} is of a VPN that is down, or inside the provider's CGNAT; connect a VPN, or use `dsd relay`")
    if scope_of(facts.hosts[0]) is not Scope.INTERNET:
        return None

    remedy = "update its DNS record"
    if is_numeric_public(facts.announced):
        remedy = "announce a dynamic DNS name instead, and send new invitations"
    if ":" not in facts.hosts[0]:  # The router and the members report IPv4.
        if is_behind_cgnat(facts.router_host):
            return Doubt(f"{address} is not the router's, which is behind CGNAT or a second router; {WITHOUT_PORTS}")
        actual = [host for host in (facts.router_host, facts.seen_host) if host and ":" not in host]
        if not set(actual).isdisjoint(facts.hosts):
            return None
        if actual:
            return Doubt(f"{address} is out of date, since this home is now at {actual[0]}; {remedy}")
    if not (facts.vanished or facts.was_doubted):
        return None
    if not is_numeric_public(facts.announced) and len(facts.vanished) < 2:  # A laptop sleeps more often than DNS fails.
        return None
    lost = f"nobody outside this home is left: either {' and '.join(facts.vanished) or 'the members'} went offline"
    return Doubt(f"{lost}, or {address} may be out of date; if the router shows another, {remedy}", is_certain=False)


def is_behind_cgnat(router_host: str | None) -> bool:
    return router_host is not None and (not router_host or scope_of(router_host) is not Scope.INTERNET)


def is_numeric_public(address: Address) -> bool:
    return (address.is_ipv4 or ":" in address.host) and scope_of(address.host) is Scope.INTERNET


def dns_advice(address: Address) -> str:
    return f"invitations stop working if {address.host} changes; unless it is static, --announce a dynamic DNS name"


def saved_doubt(data_dir: Path | None) -> str:
    """Return the last warning about the address of the node with this directory, or "" if there is none."""
    with suppress(DsdError):
        if data_dir and (saved := private_file.read_text(data_dir / DOUBT_FILE)):
            return saved.decode(errors="replace").strip()
    return ""


def save_doubt(data_dir: Path | None, doubt: Doubt | None) -> None:
    with suppress(DsdError, OSError):  # The node can serve without this file.
        if data_dir and doubt:
            private_file.replace(data_dir / DOUBT_FILE, doubt.message.encode())
        elif data_dir:
            (data_dir / DOUBT_FILE).unlink(missing_ok=True)
