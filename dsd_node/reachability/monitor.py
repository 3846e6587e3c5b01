"""Keeps a node reachable: directly if peers can dial it, else through a mapped port, else through a relay."""

import asyncio
import logging
import time
from contextlib import suppress
from dataclasses import replace

from dsd_core.address import Address
from dsd_core.errors import DsdError, NoPeers, OutOfCapacity
from dsd_core.membership.ids import PeerId
from dsd_core.membership.record import NOT_DIALLABLE, PeerRecord, Reachability
from dsd_core.network.links.scopes import Scope, scope_of
from dsd_core.network.seeds import addresses_by_peer
from dsd_core.network.transport import Secure
from dsd_core.system.tasks import TaskSet, cancel_all, first_of, run_shielded
from dsd_node.membership.endpoints import Endpoints
from dsd_node.membership.swarm_membership import SwarmMembership
from dsd_node.node_config import NodeConfig
from dsd_node.reachability.dial_back import MAX_PEERS_ASKED, DialBackClient, DialBackReport
from dsd_node.reachability.hosts import advertised_addresses, local_addresses, resolve
from dsd_node.reachability.port_mapping import PortMapper
from dsd_node.relay.client import RelayClient
from dsd_node.relay.server import Relay

log = logging.getLogger(__name__)

RETEST_ROUNDS = 60.0
"""Gossip rounds between tests. Only a test reveals a new public address or a restarted router. It also renews mappings."""
RETRY_ROUNDS = 2.0
"""Gossip rounds before a test that no peer answered is repeated. The pause doubles up to RETEST_ROUNDS."""
MAX_UNANSWERED = 3
"""The number of tests that live peers may leave unanswered before a starting node settles for being untested."""
GOSSIP_ROUNDS = 3.0
"""Gossip rounds that a starting node waits for the member list from a peer that has just tested it."""
TEST_ROUNDS = 90.0
"""Gossip rounds that a starting node waits for the result of its first test."""
RELAY_ROUNDS = 20.0
"""Gossip rounds that a starting node then waits for a relay."""
HOME_RELAY_ROUNDS = 5.0
"""Gossip rounds that a node waits for a relay which only callers from outside its LAN would need."""
SLEEP_SECONDS = 10.0
"""A jump of the wall clock by this much means that the machine was suspended, and that its connections are probably dead."""


class RelaysFull(NoPeers):
    """The node needs a relay, and all that would work are full. A slot is free again when another node leaves."""

    code = NoPeers.code


class ReachabilityMonitor:
    """Tests how peers can reach this node, arranges the best path, and publishes it through `membership`."""

    def __init__(
        self,
        config: NodeConfig,
        transport: Secure,
        membership: SwarmMembership,
        port: int,
        relay: Relay | None = None,
        relayed_server: Address | None = None,
    ) -> None:
        """Watch the server on `port`, which also gets the relayed connections unless there is a `relayed_server`.

        The port of the node's own `relay` is mapped whenever the server's is.
        """
        self._config = config
        self._membership = membership
        self._bound = Address(config.listen.host, port)
        self._local = local_addresses(self._bound)
        if self._bound.is_unspecified:
            membership.gossiper.links.port = port
        if relay:
            membership.gossiper.links.saturation = relay.saturation
        self._relay = relay
        self._puncher = transport.links.puncher
        self._dial_back = DialBackClient(transport, membership.testers)
        self._mapper = PortMapper(transport.peer_id, "0.0.0.0" if self._bound.is_unspecified else self._bound.host)
        self._relay_client = RelayClient(
            transport,
            membership.swarm,
            relayed_server or self._bound,
            self._relay_candidates,
            self._publish,
            lambda: membership.gossiper.is_calm,
        )
        self._relaying = TaskSet()
        self._path = Reachability.UNTESTED
        """The path that the last test chose. RELAYED does not imply that a relay has been found."""
        self._serves_lan = False
        """Whether the last test showed only that neighbours reach this node. It is then of use even without a relay."""
        self._public: Address | None = None
        self.obstacle = "the peers are too busy to dial back"
        """Why the last test found no direct path."""
        self._is_conclusive = False
        """Whether a peer answered the last test."""
        self._scope = Scope.MACHINE
        """How far away the peers were that last answered in this network."""
        self._known: set[PeerId] = set()
        """The members that were known when the last test began."""
        self._unanswered = 0
        self._is_warning_due = False
        """Whether the next test should report that the node has still found no relay."""
        self._tested = asyncio.Event()
        self._usable = asyncio.Event()
        self._published: Endpoints | None = None
        self._announce_addresses()

    @property
    def endpoints(self) -> Endpoints:
        addresses = advertised_addresses(self._config.announce or self._public, self._local)
        if self._path is not Reachability.RELAYED:
            return Endpoints(self._path, addresses)
        if not self._relay_client.relays:
            return Endpoints(Reachability.UNTESTED if self._serves_lan else Reachability.UNREACHABLE, addresses)
        return Endpoints(Reachability.RELAYED, addresses, self._relay_client.relays, self._relay_client.round_trip)

    async def require_reachable(self) -> Endpoints:
        """Wait until the node is reachable, or known to be untestable. Raises NoPeers or RelaysFull otherwise."""
        try:
            async with asyncio.timeout(TEST_ROUNDS * self._config.round_seconds):
                await self._tested.wait()
                if self._scope is Scope.PRIVATE:  # A seed on the LAN cannot tell, but it may know peers that can.
                    await self._membership.wait_for_gossip(GOSSIP_ROUNDS)
                while self._awaits_better_test():  # noqa: ASYNC110
                    await asyncio.sleep(self._config.round_seconds)
            async with asyncio.timeout(RELAY_ROUNDS * self._config.round_seconds):
                while not self._usable.is_set():
                    await self._usable.wait()
        except TimeoutError:
            raise (RelaysFull if self._relay_client.awaits_slot else NoPeers)(self._diagnosis()) from None
        return self.endpoints

    async def run(self) -> None:
        """Test now, periodically, and after each network change. When cancelled, remove the port mappings."""
        try:
            while True:
                await first_of(self._test_periodically(), self._wait_for_network_change())
                log.info("the network has changed; testing reachability again")
                before, self._local = self._local, local_addresses(self._bound)
                self._scope = Scope.MACHINE
                if self._public in before and self._public not in self._local:
                    self._public = None
                self._announce_addresses()
                # The old tunnels are dead, unless an interface was only added. The public address stays until a test
                # contradicts it, because peers ignore a node that soon returns to its previous addresses.
                if self._relaying and not set(before) < set(self._local):
                    await cancel_all(self._relaying)
                    self._relaying.start(self._relay_client.run())
                self._publish()
        finally:
            await run_shielded(self._close())

    async def _wait_for_network_change(self) -> None:
        """Return when the local addresses change or the machine wakes up."""
        # Listing the adapters takes tens of milliseconds on Windows.
        while await asyncio.to_thread(local_addresses, self._bound) == self._local:
            due = time.time() + self._config.round_seconds  # The monotonic clock stops during a suspension.
            await asyncio.sleep(self._config.round_seconds)
            if time.time() > due + SLEEP_SECONDS:
                return

    def _announce_addresses(self) -> None:
        """Put the current addresses into the join token and mDNS, neither of which waits for a test."""
        self._membership.addresses = self.endpoints.addresses
        announced = [self._config.announce] if self._config.announce else []
        if not any(address.is_loopback for address in announced):
            self._membership.lan.announce(tuple(dict.fromkeys((self._local[0], *announced, *self._local))))

    def _relay_candidates(self) -> list[PeerRecord]:
        gossiper = self._membership.gossiper
        records = [replace(signed.record, addresses=gossiper.addresses_of(signed.record)) for signed in gossiper.records]
        # Neighbours reach this node anyway, so a relay without a public address would add nothing.
        return [record for record in records if not self._serves_lan or scope_of(record.addresses[0].host) is Scope.INTERNET]

    async def _close(self) -> None:
        self._tested.clear()  # Nothing more is published.
        await cancel_all(self._relaying)
        await self._mapper.unmap()

    # -- tests ---------------------------------------------------------------------------------------------------------

    async def _test_periodically(self) -> None:
        retry = RETRY_ROUNDS
        while True:
            testers = self._testers()
            if self._is_warning_due:
                self._is_warning_due = False
                log.warning("%s", self._diagnosis())
            with suppress(OutOfCapacity):
                self._is_conclusive = await self._test()
                self._unanswered += bool(testers) and not self._is_conclusive
                self._tested.set()
                self._publish()
            self._known = set(testers)
            rounds, retry = (RETEST_ROUNDS, RETRY_ROUNDS) if self._is_conclusive else (retry, min(2 * retry, RETEST_ROUNDS))
            for _ in range(int(rounds)):
                await asyncio.sleep(self._config.round_seconds)
                if self._has_new_tester():
                    retry = RETRY_ROUNDS
                    break

    def _testers(self) -> dict[PeerId, Scope]:
        """Return the live members that can test this node, and how far away each is."""
        records = (record for record in self._membership.peer_records() if record.reachability not in NOT_DIALLABLE)
        scopes = {record.peer: scope_of(record.addresses[0].host) for record in records}
        return {peer: scope for peer, scope in scopes.items() if scope > Scope.MACHINE}

    def _has_new_tester(self) -> bool:
        """Return whether a member has appeared that is farther away than any that answered the last test."""
        answered = self._scope if self._is_conclusive else Scope.MACHINE
        return any(scope > answered for peer, scope in self._testers().items() if peer not in self._known)

    def _awaits_better_test(self) -> bool:
        """Return whether a starting node should wait for the next test. Its seed may have been down during the first."""
        may_answer = not self._is_conclusive and bool(self._testers()) and self._unanswered < MAX_UNANSWERED
        return may_answer or self._has_new_tester()

    async def _test(self) -> bool:
        """Choose the best path. Return False, and keep the current one, if no peer answers."""
        if self._path is Reachability.MAPPED and await self._renew_mapping():
            return True
        port = (self._config.announce or self._bound).port
        report = await self._dial_back.test(port)
        if report is None or scope_of(report.host) < self._scope:  # A neighbour cannot overrule peers outside.
            return False
        seen = Address(report.host, port)
        self._puncher.public_host = report.host
        if self._config.announce:
            await self._check_announced(self._config.announce, report)
        elif report.reached and scope_of(seen.host) is Scope.PRIVATE and await self._swarm_is_on_internet():
            await self._use_home_relay()
        elif report.reached:
            # Peers in different networks see different interfaces, and the record should not change with each tester.
            is_advertised = self._public in self._local and seen in self.endpoints.addresses
            is_wider = scope_of(seen.host) > self._scope
            await self._use(Reachability.DIRECT, self._public if is_advertised and not is_wider else seen)
        else:
            try:
                await self._use(Reachability.MAPPED, await self._map())
            except DsdError as error:
                self.obstacle = f"peers cannot dial {seen}, and {error}"
                await self._use(Reachability.RELAYED)
        self._scope = scope_of(report.host)
        return True

    async def _swarm_is_on_internet(self) -> bool:
        """Return whether a member prefers a public address, so that callers may come from outside the LAN."""
        peers = addresses_by_peer(self._membership.testers())[:MAX_PEERS_ASKED]
        resolved = await asyncio.gather(*(resolve(addresses[0]) for addresses, _ in peers))
        return any(scope_of(hosts[0]) is Scope.INTERNET for hosts in resolved if hosts)

    async def _use_home_relay(self) -> None:
        """Serve outside callers through a relay, such as that of the neighbour to which the router forwards its ports."""
        self.obstacle = "only peers in this LAN have dialled this node"
        is_new = not self._serves_lan
        await self._use(Reachability.RELAYED, serves_lan=True)
        with suppress(TimeoutError):
            async with asyncio.timeout(HOME_RELAY_ROUNDS * self._config.round_seconds):
                while is_new and not self._relay_client.relays:  # noqa: ASYNC110
                    await asyncio.sleep(self._config.round_seconds / 10)

    async def _check_announced(self, announced: Address, report: DialBackReport) -> None:
        hosts = await resolve(announced)
        if report.host in hosts and report.reached:
            await self._use(Reachability.DIRECT)
        elif report.host not in hosts and any(scope_of(host) >= scope_of(report.host) for host in hosts or [announced.host]):
            # A tunnel or a load balancer, perhaps. Peers dial only the source of our calls, so they cannot test it.
            await self._use(Reachability.UNTESTED)
        else:
            self.obstacle = f"peers cannot dial the --announce address {announced}"
            await self._use(Reachability.RELAYED)

    async def _map(self) -> Address:
        """Map the node's port, and return the public address at which peers then reach it. Raises DsdError otherwise."""
        if self._bound.is_loopback:
            raise NoPeers("the node listens on loopback only")
        if not self._config.port_mapping:
            raise NoPeers("port mapping is off")
        await self._mapper.unmap()  # The router may be another one by now.
        port = await self._mapper.map(self._bound.port)
        report = await self._dial_back.test(port)
        if report is None or not report.reached:
            raise NoPeers(f"port {port}, which the router reported as mapped, is closed too")
        return Address(report.host, port)

    async def _renew_mapping(self) -> bool:
        """Renew the mapping, and return False if it has stopped working."""
        try:
            port = await self._mapper.map(self._bound.port)
        except DsdError as error:
            log.info("the port mapping was not renewed: %s", error)
            return False
        report = await self._dial_back.test(port)
        if report is None or scope_of(report.host) < self._scope:
            return True  # Nobody outside has contradicted it.
        if not report.reached:
            return False
        await self._use(Reachability.MAPPED, Address(report.host, port))
        return True

    # -- results -------------------------------------------------------------------------------------------------------

    async def _use(self, path: Reachability, public: Address | None = None, *, serves_lan: bool = False) -> None:
        """Switch to `path`, and release the relays and mappings that it does not need."""
        before, self._path, self._public = self._path, path, public
        self._serves_lan = serves_lan
        if path is Reachability.RELAYED and not self._relaying:
            log.info("%s; looking for a relay", self.obstacle)
            self._relaying.start(self._relay_client.run())
        elif Reachability.RELAYED not in (before, path):
            await cancel_all(self._relaying)  # One test later, so that relayed requests can finish.
        if path is not Reachability.MAPPED:
            await self._mapper.unmap()
        if self._relay and self._relay.port:
            port = self._relay.port
            if path is Reachability.MAPPED:
                with suppress(DsdError):  # Nodes test a relay before they advertise it.
                    port = await self._mapper.map(port)
            self._relay.public_port = port

    def _publish(self) -> None:
        endpoints, before = self.endpoints, self._published
        if not self._tested.is_set() or endpoints == before:
            return
        self._published = endpoints
        self._membership.advertise(endpoints)
        if endpoints.reachability is Reachability.UNREACHABLE:
            # A node that was alone learns from its first peer that it needs a relay, and that peer usually is one.
            if self._usable.is_set() and before and before.reachability is not Reachability.UNTESTED:
                log.warning("this node is unreachable until it finds a relay")
            elif self._usable.is_set():
                self._is_warning_due = True
            self._usable.clear()
            return
        self._usable.set()
        self._is_warning_due = False
        if before and before.describe() != endpoints.describe():
            log.info("now %s, on %s", endpoints.describe(), endpoints.addresses[0])

    def _diagnosis(self) -> str:
        return (
            f"this node is unreachable: {self.obstacle}; {self._relay_client.problem}; "
            f"forward TCP port {self._bound.port} to it, or run `dsd relay` on a reachable machine"
        )
