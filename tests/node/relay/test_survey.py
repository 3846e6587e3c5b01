"""A node pings relays before it chooses them, on the virtual network. The registration itself is scripted."""

import asyncio
import time
from contextlib import asynccontextmanager
from dataclasses import replace

import pytest

from dsd_core.address import Address
from dsd_core.errors import OutOfCapacity, PeerLost, Refused
from dsd_core.membership.record import Reachability, Role
from dsd_core.network.transport import Secure
from dsd_core.system.tasks import in_background
from dsd_node.relay.client import HANDOVER_SECONDS, MAX_RETRY_SECONDS, NEARER_SECONDS, RelayClient
from dsd_node.relay.survey import MAX_PINGED, PAUSE_SECONDS, PING_SECONDS
from testbed.simulation.world import simulated
from tests.client.swarm.peers.continents import Continents


class Node:
    """The relay client of a node at home. All members relay, unless they have an entry in `refusals`."""

    def __init__(self, swarm):
        self.swarm, self.refusals, self.registered = swarm, {}, []
        self.is_offline, self._dropped = False, asyncio.Event()
        self.changes = {}
        """Other values for fields of a member's record, by member."""
        self.client = RelayClient(Secure.from_data_dir(None), swarm.swarm_id, Address("127.0.0.1", 1), self.records, list)
        self.client._register = self._register

    def records(self):
        listed = zip(self.swarm.members, self.swarm.listed.records, strict=True)
        return [replace(signed.record, **self.changes.get(member, {})) for member, signed in listed]

    async def _register(self, addresses, peer):
        [member] = (member for member in self.swarm.members if member.peer == peer)
        if self.is_offline:
            await asyncio.sleep(5)
            raise PeerLost("the relay cannot be reached")
        if member in self.refusals:
            raise self.refusals[member]
        self.registered.append(member)
        self.client._working[peer] = addresses[0], 0.0
        await self._dropped.wait()
        raise PeerLost("the relay ended the registration")

    async def lose_connections(self, offline_seconds):
        dropped, self._dropped, self.is_offline = self._dropped, asyncio.Event(), offline_seconds > 0
        dropped.set()
        await asyncio.sleep(offline_seconds)
        self.is_offline = False
        await asyncio.sleep(10)

    @property
    def near_relays(self):
        assert len(self.client.relays) == 2
        return sum(member.machine.address in self.client.relays for member in self.swarm.at_home)

    @asynccontextmanager
    async def running(self):
        await self.swarm.start()
        async with in_background(self.client.run()):
            yield

    async def until_registered(self):
        await self.swarm.world.until(lambda: len(self.registered) == 2)


@simulated
async def test_both_relays_are_near_although_far_ones_are_dedicated_or_better_reachable(world):
    node = Node(swarm := Continents(world, at_home=3, abroad=12))
    node.changes = {member: {"reachability": Reachability.MAPPED} for member in swarm.at_home}
    node.changes[swarm.abroad[0]] = {"role": Role.RELAY}
    async with node.running():
        await node.until_registered()
    assert set(node.registered) <= set(swarm.at_home)


@simulated
async def test_a_dedicated_relay_is_always_pinged_and_comes_first_among_the_near_ones(world):
    node = Node(swarm := Continents(world, at_home=40, abroad=0))
    node.changes[swarm.at_home[-1]] = {"role": Role.RELAY}
    async with node.running():
        await node.until_registered()
    assert node.registered[0] is swarm.at_home[-1]


@simulated
async def test_far_relays_serve_if_the_near_ones_are_full(world):
    node = Node(swarm := Continents(world, at_home=3, abroad=3))
    node.refusals = dict.fromkeys(swarm.at_home, OutOfCapacity("full"))
    async with node.running():
        await node.until_registered()
        assert not node.client.awaits_slot
        await asyncio.sleep(3 * HANDOVER_SECONDS)
        assert node.near_relays == 0
    assert len(node.registered) == 2
    assert set(node.registered) <= set(swarm.abroad)


@simulated
async def test_a_node_returns_to_near_relays_after_an_outage_and_always_has_two(world):
    node = Node(Continents(world, at_home=5, abroad=10))
    async with node.running():
        await node.until_registered()
        await node.lose_connections(offline_seconds=20)
        counts = [node.near_relays]
        for _ in range(int(2 * (NEARER_SECONDS + 2 * HANDOVER_SECONDS) / 10)):
            await asyncio.sleep(10)
            counts.append(node.near_relays)
        assert (counts[0], counts[-1], counts) == (0, 2, sorted(counts))
        assert (len(node.client._working), len(node.registered)) == (2, 6)


@simulated
async def test_resets_of_its_connections_never_send_a_node_to_far_relays(world):
    node = Node(swarm := Continents(world, at_home=5, abroad=10))
    async with node.running():
        await node.until_registered()
        for _ in range(5):
            await node.lose_connections(offline_seconds=0)
    assert len(node.registered) == 12
    assert set(node.registered) <= set(swarm.at_home)


@pytest.mark.parametrize(("members", "swarm_id"), [(12, b"club"), (2, b"")], ids=["club", "no choice"])
@simulated
async def test_a_club_and_a_swarm_without_a_choice_ping_nobody_and_prefer_a_dedicated_relay(world, members, swarm_id):
    node = Node(swarm := Continents(world, at_home=members - 1, abroad=1, swarm_id=swarm_id))
    node.changes[swarm.abroad[0]] = {"role": Role.RELAY}
    async with node.running():
        await node.until_registered()
    assert (node.registered[0], swarm.dialled) == (swarm.abroad[0], [])


@simulated
async def test_pings_are_bounded_in_count_and_time_and_go_only_to_members_that_may_relay(world):
    node = Node(swarm := Continents(world, at_home=10, abroad=20))
    node.changes = {member: {"reachability": Reachability.RELAYED} for member in swarm.at_home}
    node.refusals = dict.fromkeys(swarm.members, Refused("it does not relay"))
    async with node.running():
        for member in swarm.members:
            member.process.is_frozen = True
        began = time.monotonic()
        await world.until(lambda: "does not relay" in node.client.problem)
        assert PING_SECONDS <= time.monotonic() - began < 2 * PING_SECONDS
        await asyncio.sleep(PAUSE_SECONDS / 2)
        assert not node.client.awaits_slot
    assert len(swarm.dialled) == MAX_PINGED
    assert set(swarm.dialled) <= {member.machine.address for member in swarm.abroad}


@simulated
async def test_a_node_that_finds_every_relay_full_names_the_limit_and_takes_the_first_free_slot(world):
    node = Node(swarm := Continents(world, at_home=3, abroad=0))
    node.refusals = dict.fromkeys(swarm.members, OutOfCapacity("8 nodes from one host", "use another relay"))
    async with node.running():
        await asyncio.sleep(MAX_RETRY_SECONDS)
        assert node.client.awaits_slot
        assert node.client.problem == "every working relay of the swarm is full (8 nodes from one host)"
        del node.refusals[swarm.members[1]]
        await asyncio.sleep(MAX_RETRY_SECONDS + PING_SECONDS)
        assert (node.registered, node.client.awaits_slot) == ([swarm.members[1]], False)
