"""The choice of a path, with scripted peers, router and relay. Nothing here sends a packet; faults/nat has the real ones."""

import asyncio
from contextlib import asynccontextmanager

import pytest

from dsd_core.address import Address
from dsd_core.errors import AddressInUse, NoPeers, OutOfCapacity, PeerLost
from dsd_core.membership.record import Reachability
from dsd_core.network.identity import Identity
from dsd_core.network.seeds import Seeds
from dsd_core.network.transport import Secure
from dsd_core.system.tasks import cancel_all
from dsd_core.wire.v1.peer_pb2 import DialBackResponse
from dsd_node.membership.swarm_membership import SwarmMembership
from dsd_node.node_config import NodeConfig
from dsd_node.reachability import monitor, port_mapping
from dsd_node.reachability.dial_back import DialBackClient, DialBackReport, consensus
from dsd_node.reachability.hosts import default_listen
from testbed.simulation.world import simulated
from tests.conftest import eventually

PUBLIC, LAN, RELAY = "203.0.113.7", "192.168.1.2", Address("203.0.113.1", 4100)


class Home:
    """Plays the peers, the router and the relay client."""

    def __init__(self):
        self.public, self.lan = PUBLIC, LAN
        self.forwarded, self.mapped, self.asked = set(), {}, []
        self.is_honest, self.has_relay, self.failure, self.conflicts = True, True, None, 0
        self.relays, self.round_trip, self.problem = (), 0.0, "no relay"
        self.awaits_slot = False

    async def dial_back(self, address, peer, port):
        self.asked.append(address)
        if self.failure:
            raise self.failure
        return DialBackResponse(host=self.public, reached=port in self.forwarded or (self.is_honest and port in self.mapped))

    async def find_router(self, host):
        return self

    async def add(self, external, internal):
        if self.conflicts:
            self.conflicts -= 1
            raise AddressInUse("taken")
        self.mapped[external] = internal

    async def remove(self, external):
        self.mapped.pop(external, None)

    def relay_client(self, *arguments):
        self.on_change = arguments[-1]
        return self

    async def run(self):
        self.relays = (RELAY,) if self.has_relay else ()
        self.on_change()
        try:
            await asyncio.Event().wait()
        finally:
            self.relays = ()


async def unresolved(address):
    return [address.host]


@pytest.fixture
def home(monkeypatch):
    home = Home()
    monkeypatch.setattr(DialBackClient, "_call", home.dial_back)
    monkeypatch.setattr("dsd_node.reachability.dial_back.resolve", unresolved)
    monkeypatch.setattr(port_mapping, "find_router", home.find_router)
    monkeypatch.setattr(monitor, "resolve", unresolved)
    monkeypatch.setattr(monitor, "RelayClient", home.relay_client)
    monkeypatch.setattr(monitor, "local_addresses", lambda bound: (Address(home.lan, bound.port),))
    monkeypatch.setattr(monitor, "RETEST_ROUNDS", 4)
    return home


@asynccontextmanager
async def watching(listen="0.0.0.0", peers=3, **options):
    seeds = Seeds(tuple((Address(f"203.0.113.{n + 1}", 4100), Identity.ephemeral().peer_id) for n in range(peers)))
    transport = Secure.from_data_dir(None)
    config = NodeConfig(None, None, Address(listen, 4100), round_seconds=0.01, **{"port_mapping": True} | options)
    node = monitor.ReachabilityMonitor(config, transport, SwarmMembership(transport, seeds, None), 4100)
    task = asyncio.create_task(node.run())
    try:
        yield node
        assert not task.done()
    finally:
        await cancel_all([task])


@simulated
async def test_two_peers_confirm_a_forwarded_port(home):
    home.forwarded.add(4100)
    async with watching() as node:
        found = await node.require_reachable()
        assert (found.reachability, found.addresses) == ("direct", (Address(PUBLIC, 4100), Address(LAN, 4100)))
        assert (len(set(home.asked)), home.mapped) == (2, {})


@simulated
async def test_a_mapping_survives_conflicts_a_router_restart_and_a_new_address(home):
    home.conflicts = 2
    async with watching() as node:
        found = await node.require_reachable()
        assert (found.reachability, home.mapped) == ("mapped", {found.addresses[0].port: 4100})
        home.mapped, home.public = {}, "203.0.113.8"
        await eventually(lambda: home.mapped and node.endpoints.addresses[0].host == home.public)
    assert home.mapped == {}


@simulated
async def test_a_false_mapping_leads_to_a_relay_until_a_direct_path_appears(home):
    home.is_honest = False
    async with watching() as node:
        assert (await node.require_reachable()).relays == (RELAY,)
        await eventually(lambda: not home.mapped)
        home.forwarded.add(4100)
        await eventually(lambda: node.endpoints.reachability is Reachability.DIRECT and not home.relays)


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        ({"port_mapping": False}, "relayed"),
        ({"listen": "127.0.0.1"}, "relayed"),
        ({"peers": 0}, "untested"),
        ({"announce": Address(PUBLIC, 4100)}, "relayed"),
        ({"announce": Address(LAN, 4100)}, "relayed"),
        ({"announce": Address("198.51.100.1", 4100)}, "untested"),
    ],
)
@simulated
async def test_no_port_is_mapped_when_mapping_is_off_or_does_not_apply(home, options, expected):
    async with watching(**options) as node:
        assert ((await node.require_reachable()).reachability, home.mapped) == (expected, {})


@pytest.mark.parametrize(("failure", "cause"), [(None, "port mapping is off"), (OutOfCapacity("busy"), "too busy")])
@simulated
async def test_without_a_path_the_node_is_not_ready(home, failure, cause):
    home.has_relay, home.failure = False, failure
    async with watching(port_mapping=False) as node:
        with pytest.raises(NoPeers, match=cause):
            await node.require_reachable()


@simulated
async def test_full_relays_raise_an_error_of_their_own_with_the_usual_exit_code(home):
    home.has_relay, home.awaits_slot, home.problem = False, True, "every working relay of the swarm is full"
    async with watching(port_mapping=False) as node:
        with pytest.raises(monitor.RelaysFull, match="every working relay of the swarm is full") as raised:
            await node.require_reachable()
    assert (raised.value.code, raised.value.exit_code) == (NoPeers.code, NoPeers.exit_code)


@simulated
async def test_a_network_change_is_tested_at_once(home, monkeypatch):
    monkeypatch.setattr(monitor, "RETEST_ROUNDS", 1e6)
    home.forwarded.add(4100)
    async with watching(port_mapping=False) as node:
        await node.require_reachable()
        home.forwarded, home.lan = set(), "10.0.0.5"
        await eventually(lambda: node.endpoints.relays and node.endpoints.addresses == (Address("10.0.0.5", 4100),))


@simulated
async def test_silent_peers_do_not_change_the_path(home):
    async with watching() as node:
        before = await node.require_reachable()
        home.failure, home.asked = PeerLost("gone"), []
        await eventually(lambda: len(home.asked) > 6)
        assert node.endpoints == before


@pytest.mark.parametrize("host", ["", "0.0.0.0", "127.0.0.1", "example.org", "fe80::1%eth0", "1.2.3.4\n"])
@simulated
async def test_an_unusable_reported_address_is_not_advertised(home, host):
    home.public, home.forwarded = host, {4100}
    async with watching() as node:
        assert (await node.require_reachable()).addresses == (Address(LAN, 4100),)


def test_consensus_prefers_outside_peers_then_the_majority_then_success():
    yes, no, neighbour = DialBackReport(PUBLIC, True), DialBackReport(PUBLIC, False), DialBackReport(LAN, True)
    assert consensus([neighbour, neighbour, no]) == no
    assert consensus([neighbour]) == neighbour
    assert consensus([yes, no, no]) == no
    assert consensus([no, yes]) == yes


def test_the_default_listen_address_is_loopback_unless_joining_a_remote_host():
    for join in ([], ["127.0.0.1:1"], ["localhost:1"], ["[::1]:1"], ["0.0.0.0:1"]):
        assert str(default_listen(join)) == "127.0.0.1:4100"
    for join in (["example.org:1"], [Seeds().token([(RELAY, Identity.ephemeral().peer_id)]).encode()]):
        assert str(default_listen(join)) == "0.0.0.0:4100"


@simulated
async def test_the_public_address_is_kept_while_offline(home):
    """Peers ignore a record that quickly returns to its earlier addresses."""
    home.forwarded.add(4100)
    async with watching() as node:
        public = (await node.require_reachable()).addresses[0]
        home.failure, home.lan = PeerLost("offline"), "127.0.0.1"
        await eventually(lambda: node.endpoints.addresses == (public,))


@simulated
async def test_a_lan_peer_cannot_overrule_outside_peers(home):
    async with watching(port_mapping=False) as node:
        await node.require_reachable()
        home.public, home.forwarded, home.asked = LAN, {4100}, []
        await eventually(lambda: len(home.asked) > 6)
        assert node.endpoints.reachability is Reachability.RELAYED
