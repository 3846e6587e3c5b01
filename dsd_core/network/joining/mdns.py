"""Announces and finds a private swarm's nodes on the LAN by multicast DNS (mDNS), over IPv4 and IPv6.

A TXT record has the node's peer id, its swarm id and its addresses. Anybody on the LAN can copy a swarm id, so nodes add
their membership proof, and for invited peers, which lack the secret to verify that, their credential or code signature. The
addresses remain hints: whoever answers there must have the peer's key.
"""

import asyncio
import logging
import secrets
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from ipaddress import ip_address

from zeroconf import DNSQuestionType, Error, IPVersion, ServiceStateChange, Zeroconf
from zeroconf.asyncio import AsyncServiceBrowser, AsyncServiceInfo, AsyncZeroconf

from dsd_core.address import Address
from dsd_core.errors import UsageError
from dsd_core.membership.ids import PeerId, parse_peer_id
from dsd_core.network.access.control import AccessControl
from dsd_core.network.access.invitation import SIGNATURE_BYTES
from dsd_core.network.access.swarm_secret import is_member, membership_proof
from dsd_core.network.links.interfaces import local_adapters, local_hosts
from dsd_core.network.seeds import Seeds
from dsd_core.system.tasks import TaskSet, cancel_all

log = logging.getLogger(__name__)
# It warns with a traceback about each interface that cannot send multicast, as is normal for a VPN.
logging.getLogger("zeroconf").setLevel(logging.ERROR)

SERVICE = "_dsd._tcp.local."
PEER, SWARM, PROOF, ADDRESSES = b"peer", b"swarm", b"proof", b"addresses"
SIGNATURES, GRANT = b"signatures", b"grant"
"""The two parts of a credential, which is too long for one TXT entry. A code signature has only the first."""
MAX_ADDRESSES = 5
"""The number of IP addresses with ports that always fit the 255 bytes of a TXT entry."""
MAX_INTERFACES = 16
"""Linux lets a socket join a multicast group on 20 interfaces."""
LOOKUP_MILLIS = 3000
"""The timeout of an mDNS lookup, in milliseconds."""
MAX_LOOKUPS = 256
"""The maximum number of concurrent lookups. Any host on the LAN can announce any number of names; the excess is ignored."""
QUERY_SECONDS = 20.0
"""The interval at which a search starts over. zeroconf soon stops asking, and Wi-Fi loses multicast packets."""

Introduce = Callable[[PeerId, tuple[Address, ...]], None]


async def announce_and_search(peer: PeerId, addresses: Sequence[Address], seeds: Seeds, introduce: Introduce) -> None:
    """Announce a node at its IP `addresses` until cancelled, and search like `search`. Raises OSError without multicast."""
    async with _sockets() as stacks:
        for stack in stacks:
            # The name is new, so there is no conflict to probe for.
            await stack.async_register_service(announcement(peer, addresses, seeds), cooperating_responders=True)
        await _Search(seeds, introduce, peer).run(stacks)


async def search(seeds: Seeds, introduce: Introduce) -> None:
    """Call `introduce` for each node of the swarm of `seeds`, repeatedly, until cancelled. Raises OSError without multicast."""
    async with _sockets() as stacks:
        await _Search(seeds, introduce).run(stacks)


def announcement(peer: PeerId, addresses: Sequence[Address], seeds: Seeds) -> AsyncServiceInfo:
    """Build a node's mDNS records, under a new name: a killed node's records stay in its neighbours' caches."""
    properties = {
        PEER: peer.encode(),
        SWARM: (seeds.swarm or b"").hex().encode(),
        ADDRESSES: " ".join(map(str, addresses[:MAX_ADDRESSES])).encode(),
    }
    if seeds.secret:
        properties[PROOF] = membership_proof(seeds.secret, peer).encode()
    if own_proof := AccessControl(peer, seeds.secret, seeds.invitation).own_proof:
        properties |= {SIGNATURES: own_proof[: 2 * SIGNATURE_BYTES], GRANT: own_proof[2 * SIGNATURE_BYTES :]}
    name = f"{peer[:16]}-{secrets.token_hex(4)}"
    first = addresses[0]  # A service resolves only with an address record.
    return AsyncServiceInfo(
        SERVICE,
        f"{name}.{SERVICE}",
        parsed_addresses=[first.host],
        port=first.port,
        properties=properties,
        server=f"{name}.local.",
    )


def member_in(info: AsyncServiceInfo, seeds: Seeds) -> tuple[PeerId, tuple[Address, ...]] | None:
    """Return the id and addresses of an announced node, or None if it is malformed or proves no membership."""
    said: Mapping[bytes, str] = {key: (value or b"").decode("ascii", "replace") for key, value in info.properties.items()}
    try:
        peer = parse_peer_id(said.get(PEER, ""))
        addresses = tuple(map(Address.parse, said.get(ADDRESSES, "").split()))
        is_diallable = all(address.port and not ip_address(address.host).is_unspecified for address in addresses)
    except (UsageError, ValueError):
        return None
    if not (addresses and is_diallable) or said.get(SWARM, "") != (seeds.swarm or b"").hex():
        return None
    has_secret = seeds.secret and is_member(seeds.secret, peer, said.get(PROOF))
    shown = (info.properties.get(SIGNATURES) or b"") + (info.properties.get(GRANT) or b"")
    if not (has_secret or AccessControl(peer, seeds.secret, seeds.invitation).may_serve(peer, shown)):
        return None
    return peer, addresses[:MAX_ADDRESSES]


@asynccontextmanager
async def _sockets() -> AsyncIterator[list[AsyncZeroconf]]:
    """Open one mDNS stack for each IP version that works. A dual-stack socket does not work on macOS."""
    hosts = await asyncio.to_thread(local_hosts)
    # A machine whose only network is a direct cable is heard on the self-assigned address of that.
    with suppress(OSError):
        hosts += [each.address.host for each in await asyncio.to_thread(local_adapters) if each.address.host not in hosts]
    failure = OSError("this machine has no network")
    stacks = []
    async with AsyncExitStack() as cleanup:
        for version, is_ipv6 in ((IPVersion.V4Only, False), (IPVersion.V6Only, True)):
            if interfaces := [host for host in hosts if (":" in host) == is_ipv6][:MAX_INTERFACES]:
                try:
                    stacks.append(await cleanup.enter_async_context(AsyncZeroconf(interfaces, ip_version=version)))
                except (OSError, RuntimeError) as error:  # RuntimeError: the interface has just gone away.
                    failure = OSError(str(error))
        if not stacks:
            raise failure
        yield stacks


class _Search:
    """Resolves announced mDNS names concurrently, so that those of dead nodes delay nothing."""

    def __init__(self, seeds: Seeds, introduce: Introduce, myself: PeerId | None = None) -> None:
        self._seeds = seeds
        self._introduce = introduce
        self._myself = myself
        self._lookups = TaskSet()

    async def run(self, stacks: Sequence[AsyncZeroconf]) -> None:
        while True:
            async with AsyncExitStack() as cleanup:
                cleanup.push_async_callback(cancel_all, self._lookups)
                for stack in stacks:
                    # A unicast answer would reach only one of the programs that share port 5353 on this machine.
                    browser = AsyncServiceBrowser(stack.zeroconf, SERVICE, [self._on_change], question_type=DNSQuestionType.QM)
                    cleanup.push_async_callback(browser.async_cancel)
                await asyncio.sleep(QUERY_SECONDS)

    def _on_change(self, zeroconf: Zeroconf, service_type: str, name: str, state_change: ServiceStateChange) -> None:
        if state_change is not ServiceStateChange.Removed and len(self._lookups) < MAX_LOOKUPS:
            self._lookups.start(self._look_up(zeroconf, name))

    async def _look_up(self, zeroconf: Zeroconf, name: str) -> None:
        with suppress(Error):  # The name is malformed.
            info = AsyncServiceInfo(SERVICE, name)
            is_resolved = await info.async_request(zeroconf, LOOKUP_MILLIS, DNSQuestionType.QM)
            if is_resolved and (member := member_in(info, self._seeds)) and member[0] != self._myself:
                log.debug("%s is on this LAN, at %s", member[0], member[1][0])
                self._introduce(*member)
