"""Ask peers to dial this node back, as in libp2p's AutoNAT, and combine their reports."""

import asyncio
import logging
import random
from collections import Counter, deque
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from ipaddress import ip_address

from dsd_core.address import Address
from dsd_core.errors import DsdError, NoPeers, OutOfCapacity
from dsd_core.membership.ids import PeerId
from dsd_core.network.joining.first_contact import working_address
from dsd_core.network.links.paths import Paths
from dsd_core.network.links.scopes import Scope, scope_of
from dsd_core.network.rpc.stubs import peer_stub
from dsd_core.network.seeds import addresses_by_peer
from dsd_core.network.status import errors_of
from dsd_core.network.transport import Secure
from dsd_core.wire.v1 import peer_pb2
from dsd_node.membership.peer_service import DIAL_SECONDS, PAUSE_SECONDS
from dsd_node.reachability.hosts import resolve

log = logging.getLogger(__name__)

QUORUM = 2
"""The number of equal reports that ends a test."""
MAX_PEERS_ASKED = 8
MAX_ATTEMPTS = 5
"""The maximum calls to a peer that is rate limiting. All nodes behind one router share a limit."""
CALL_SECONDS = DIAL_SECONDS + 3.0


@dataclass(frozen=True, slots=True)
class DialBackReport:
    """The source IP address that a peer saw, and whether it found this node's key there."""

    host: str
    reached: bool


def consensus(reports: Sequence[DialBackReport]) -> DialBackReport | None:
    """Return the majority report of the most distant peers, or None if there are no reports.

    Peers on the LAN count only if nobody outside has answered, because they do not pass the router. A tie counts as reached,
    so that one peer with a strict outbound firewall cannot take a node out of service.
    """
    if not reports:
        return None
    widest = max(scope_of(report.host) for report in reports)
    votes = Counter(report for report in reports if scope_of(report.host) is widest)
    return max(votes, key=lambda report: (votes[report], report.reached))


class DialBackClient:
    """Tests a port of this node's public address through peers on other machines."""

    def __init__(self, transport: Secure, peers: Callable[[], Iterable[tuple[Address, PeerId | None]]]) -> None:
        self._transport = transport
        self._peers = peers
        self._answered: deque[Address] = deque(maxlen=MAX_PEERS_ASKED)
        """The addresses whose last call succeeded. Trying them out first would cost a further handshake in every test."""

    async def test(self, port: int) -> DialBackReport | None:
        """Return the peers' consensus on `port`, or None if none answers. Raises OutOfCapacity if those that do are busy."""
        peers = addresses_by_peer((address, peer) for address, peer in self._peers() if scope_of(address.host) > Scope.MACHINE)
        peers = sorted(peers, key=lambda each: scope_of(each[0][0].host), reverse=True)[:MAX_PEERS_ASKED]
        reports: list[DialBackReport] = []
        busy: OutOfCapacity | None = None
        for first in range(0, len(peers), QUORUM):
            for outcome in await asyncio.gather(*(self._ask(*each, port) for each in peers[first : first + QUORUM])):
                if isinstance(outcome, OutOfCapacity):
                    busy = outcome
                elif outcome is not None and scope_of(outcome.host) > Scope.MACHINE:
                    reports.append(outcome)
            if (agreed := consensus(reports)) and reports.count(agreed) >= QUORUM:
                break
        if busy and not reports:
            raise busy
        return consensus(reports)

    async def _ask(self, addresses: Paths, peer: PeerId | None, port: int) -> DialBackReport | OutOfCapacity | None:
        """Return one peer's report, its refusal if it stays busy, or None if it fails."""
        address = addresses[0]
        try:
            peer = peer or await self._transport.meet(address)
            address = await self._choose(addresses, peer)
            response = await self._call(address, peer, port)
            seen = Address.parse(str(Address(str(ip_address(response.host)), port)))  # It may go into our record.
        except OutOfCapacity as refusal:
            return refusal
        except (DsdError, ValueError) as error:
            log.debug("no dial-back from %s: %s", address, error)
            return None
        log.debug("%s %s this node at %s", address, "reached" if response.reached else "did not reach", seen)
        self._answered.append(address)
        return DialBackReport(seen.host, response.reached)

    async def _choose(self, addresses: Paths, peer: PeerId) -> Address:
        """Return an IP address of `peer` to call. Raises NoPeers if none works.

        The peer dials our source address. IPv4 is preferred: it is the one that routers map, and that most peers can use.
        """
        resolved = [Address(host, address.port) for address in addresses for host in await resolve(address)]
        if resolved and resolved[0].is_ipv4 and resolved[0] in self._answered:
            self._answered.remove(resolved[0])
            return resolved[0]
        if len(resolved) == 1:
            return resolved[0]
        for is_ipv4 in (True, False):
            family = tuple(dict.fromkeys(address for address in resolved if address.is_ipv4 == is_ipv4))
            if family and (address := await working_address(self._transport, family, peer)):
                return address
        raise NoPeers("none of its addresses works")

    async def _call(self, address: Address, peer: PeerId, port: int) -> peer_pb2.DialBackResponse:
        # A pooled connection may date from before a network change, or lead through a relay.
        async with self._transport.channel(address, peer) as channel:
            attempts = 0
            while True:
                try:
                    with errors_of(f"the peer at {address}"):
                        return await peer_stub(channel).DialBack(peer_pb2.DialBackRequest(port=port), timeout=CALL_SECONDS)
                except OutOfCapacity:
                    attempts += 1
                    if attempts == MAX_ATTEMPTS:
                        raise
                await asyncio.sleep(PAUSE_SECONDS * random.uniform(1, 2))
