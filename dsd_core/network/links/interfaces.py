"""This machine's IP addresses, ranked by how likely another machine can dial them, and its adapters on local networks."""

import re
import socket
import subprocess
import sys
from collections import Counter
from collections.abc import Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from enum import IntEnum
from functools import lru_cache
from ipaddress import IPv4Address, IPv4Interface, IPv6Address, IPv6Interface, ip_address, ip_interface, ip_network

import ifaddr
import psutil

from dsd_core.membership.links import MAX_ADAPTERS, Adapter, Link, LinkKind, link_rank

_MESH_NAMES = re.compile(r"\b(tailscale|zerotier|zt|feth|hamachi|ham\d|radmin|netbird|wt\d|nebula)", re.IGNORECASE)
_TUNNEL_NAMES = re.compile(
    r"\b(u?tun|tap|wg|ppp|ipsec|wintun|wireguard|nordlynx|proton|mullvad|teredo|isatap|pangp)|vpn|anyconnect|cloudflare",
    re.IGNORECASE,
)
_VIRTUAL_NAMES = re.compile(
    r"\b(docker|br-|virbr|veth|vmnet|vmenet|vboxnet|podman|cni|flannel|cali|lxc|lxd|incus|vnic|bridge\d{3}|loopback)"
    r"|hyper-v virtual|virtualbox host|vmware virtual|wi-fi direct",
    re.IGNORECASE,
)
"""Networks of containers and VMs. Windows calls them vEthernet (WSL) and the like, and macOS bridge100 and up."""
_THUNDERBOLT_NAMES = re.compile(r"\b(thunderbolt(?!.*ethernet)|usb4|bridge0\b)", re.IGNORECASE)
"""bridge0 is the Thunderbolt Bridge of macOS."""
_WIFI_NAMES = re.compile(r"\b(wl|wi-?fi|wireless|802\.11)", re.IGNORECASE)
_ETHERNET_PORTS = re.compile(r"ethernet|\blan\b|gbe\b|\bax88", re.IGNORECASE)
"""Adapters name their own ports, such as USB 10/100/1G/2.5G LAN. A phone's port is no cable to the other machines."""
PORTS_SECONDS = 5.0
_MESH_NETWORKS = (ip_network("100.64.0.0/10"), ip_network("fd7a:115c:a1e0::/48"))
"""Tailscale's ranges. On macOS its interface is a utun like that of any other VPN."""
_INTERNAL_NETWORKS = (ip_network("192.0.0.0/29"), ip_network("198.18.0.0/15"))
"""The ranges of IPv4-to-IPv6 translators and of local proxies. They may hold the default route, but take no connections."""
_BEYOND_ANY_LAN = ("198.51.100.1", "2001:db8:ffff::1")
"""Documentation addresses, which only a default route covers."""


class NetworkKind(IntEnum):
    """The kind of network that an interface connects to, the most useful first."""

    LAN = 0
    MESH = 1
    """A VPN among the user's own machines, such as Tailscale."""
    TUNNEL = 2
    VIRTUAL = 3


@dataclass(frozen=True, slots=True)
class Interface:
    """One IP address of a network adapter. On Windows, `name` has both the adapter's description and its alias."""

    name: str
    ip: IPv4Address | IPv6Address

    @property
    def kind(self) -> NetworkKind:
        if _VIRTUAL_NAMES.search(self.name):
            return NetworkKind.VIRTUAL
        if _MESH_NAMES.search(self.name) or any(self.ip in network for network in _MESH_NETWORKS):
            return NetworkKind.MESH
        return NetworkKind.TUNNEL if _TUNNEL_NAMES.search(self.name) else NetworkKind.LAN


def local_hosts() -> list[str]:
    """Return this machine's usable IP addresses, the best first, or none if it has no network."""
    return rank(_interfaces(), _default_routes())


def hosts_for_devices() -> list[str]:
    """Return the addresses to show to a person who wants to reach this machine from another device, the best first."""
    return rank_for_devices(_interfaces(), _default_routes())


def _interfaces() -> list[Interface]:
    return [
        Interface(f"{adapter.nice_name} {ip.nice_name}", ip_address(ip.ip if isinstance(ip.ip, str) else ip.ip[0]))
        for adapter in ifaddr.get_adapters()
        for ip in adapter.ips
    ]


def _default_routes() -> list[str]:
    return [source for host in _BEYOND_ANY_LAN if (source := source_of_route_to(host))]


def rank(interfaces: Iterable[Interface], default_routes: Sequence[str]) -> list[str]:
    """Order the usable addresses of `interfaces`. `default_routes` has the source addresses of those routes, IPv4 first.

    The default route's address leads, unless it is a VPN's, which the LAN cannot reach. A record has only three, so one
    address of each kind and IP version precedes a second of any: a LAN, Tailscale and IPv6 all fit, however many other
    interfaces there are.
    """
    usable = [each for each in interfaces if _is_usable(each.ip)]
    usable = [each for each in usable if not each.ip.is_link_local] or usable
    usable.sort(key=lambda each: (str(each.ip) not in default_routes, each.ip.version))
    # The temporary IPv6 addresses of one network all lead to the same interface.
    by_network: dict[object, Interface] = {}
    for each in usable:
        by_network.setdefault(each.ip.packed[:8], each)
    seen = Counter[tuple[NetworkKind, int]]()
    keys: dict[str, tuple[int, ...]] = {}
    for each in by_network.values():
        is_default = str(each.ip) in default_routes
        # A default route through a virtual switch, as with Hyper-V, leads to the real LAN.
        kind = NetworkKind.LAN if is_default and each.kind is NetworkKind.VIRTUAL else each.kind
        leads = is_default and kind is NetworkKind.LAN and not keys
        keys[str(each.ip)] = (not leads, kind is NetworkKind.VIRTUAL, seen[kind, each.ip.version], each.ip.version, kind)
        seen[kind, each.ip.version] += 1
    return sorted(keys, key=keys.__getitem__)


def rank_for_devices(interfaces: Sequence[Interface], default_routes: Sequence[str]) -> list[str]:
    """Rank as `rank` does, without the networks of containers and VMs, or a VPN that carries all traffic to its provider.

    The kinds are guessed from names, so all addresses are returned if no other is left.
    """
    ranked = rank(interfaces, default_routes)
    providers = {each.name for each in interfaces if each.kind is NetworkKind.TUNNEL and str(each.ip) in default_routes}
    routed = {each.name for each in interfaces if str(each.ip) in default_routes}
    inner = {each.name for each in interfaces if each.kind is NetworkKind.VIRTUAL} - routed
    closed = {str(each.ip) for each in interfaces if each.name in providers | inner}
    return [host for host in ranked if host not in closed] or ranked


def local_adapters() -> tuple[Adapter, ...]:
    """Return this machine's connected IPv4 interfaces on local networks, self-assigned ones included, the fastest first.

    Raises OSError if an adapter goes away meanwhile, or a sandbox hides them.
    """
    # They are matched by address, because the two libraries name adapters differently on Windows.
    stats = psutil.net_if_stats()
    by_ip = {each.address: stats.get(name) for name, addresses in psutil.net_if_addrs().items() for each in addresses}
    adapters, found = list(ifaddr.get_adapters()), []
    ports = _hardware_ports(frozenset(each.nice_name for each in adapters)) if sys.platform == "darwin" else {}
    for adapter in adapters:
        for ip in adapter.ips:
            if isinstance(ip.ip, str) and (state := by_ip.get(ip.ip)) and state.isup:
                interface = IPv4Interface((ip.ip, ip.network_prefix))
                named = Interface(f"{adapter.nice_name} {ip.nice_name}", interface.ip)
                if link := link_of(named, state.speed, ports.get(adapter.nice_name, "")):
                    found.append(Adapter(interface, link))
    return tuple(sorted(found, key=lambda each: link_rank(each.link))[:MAX_ADAPTERS])


def own_addresses() -> list[IPv4Interface | IPv6Interface]:
    """Return all of this machine's IP addresses with their networks, those of VPNs and containers too. Raises OSError."""
    ips = (ip for adapter in ifaddr.get_adapters() for ip in adapter.ips)
    return [ip_interface((ip.ip if isinstance(ip.ip, str) else ip.ip[0], ip.network_prefix)) for ip in ips]


def link_of(interface: Interface, megabits: int, port: str = "") -> Link | None:
    """Classify an interface with this negotiated speed, 0 if unknown. Return None unless it is on a physical local network.

    `port` is its hardware port on macOS, where Wi-Fi and Ethernet of 2.5 or 5 Gbit/s are both enN without a speed.
    """
    if not _is_usable(interface.ip) or interface.kind is not NetworkKind.LAN:
        return None
    if _WIFI_NAMES.search(f"{interface.name} {port}"):
        return Link(LinkKind.WIFI, megabits)
    if _THUNDERBOLT_NAMES.search(interface.name):
        return Link(LinkKind.THUNDERBOLT, megabits)
    if interface.ip.is_link_local:
        return Link(LinkKind.DIRECT, megabits)
    return Link(LinkKind.ETHERNET if megabits or _ETHERNET_PORTS.search(port) else LinkKind.LAN, megabits)


@lru_cache(maxsize=1)
def _hardware_ports(adapters: frozenset[str]) -> dict[str, str]:
    """Return the hardware port of each of these adapters that macOS lists. It is asked again only if they change."""
    try:
        command = ["/usr/sbin/networksetup", "-listallhardwareports"]
        listing = subprocess.run(command, capture_output=True, check=True, timeout=PORTS_SECONDS, errors="replace").stdout
    except (OSError, subprocess.SubprocessError):
        return {}
    return {name: port for port, name in re.findall(r"Hardware Port: (.*)\nDevice: (\S+)", listing) if name in adapters}


def _is_usable(ip: IPv4Address | IPv6Address) -> bool:
    needs_zone = ip.version == 6 and ip.is_link_local  # A zone index means nothing on another machine.
    return not (ip.is_loopback or ip.is_unspecified or needs_zone or any(ip in network for network in _INTERNAL_NETWORKS))


def source_of_route_to(host: str) -> str | None:
    """Ask the routing table for the source address towards `host`. Connecting a UDP socket sends no packet."""
    with suppress(OSError), socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET, socket.SOCK_DGRAM) as probe:
        probe.connect((host, 9))
        return str(probe.getsockname()[0])
    return None
