"""An idle club sends little, and still reacts quickly. With `-s`, the tests print the figures of BENCHMARKS.md."""

import asyncio
import time
from contextlib import asynccontextmanager
from dataclasses import replace

import pytest

from dsd_client.swarm.peers.swarm import Swarm
from dsd_core.activations.choice import LAN_ROUND_TRIP
from dsd_core.address import Address
from dsd_core.membership.membership import MembershipConfig
from dsd_core.network.access.control import saved_revocations
from dsd_core.network.access.founder import founders_key
from dsd_core.network.access.ledger import Ledger
from dsd_core.network.joining.join_token import JoinToken
from dsd_core.network.seeds import Seeds
from dsd_core.network.transport import Secure
from dsd_core.system.tasks import in_background
from dsd_launcher.backup_file import Backup
from dsd_node.placement import distant_links
from dsd_node.stage import bandwidth
from testbed.simulation.loop import PROCESS
from testbed.simulation.machine import Computer
from testbed.simulation.model import MIB
from testbed.simulation.world import simulated
from tests.simulation.household import MODELS, SIZING
from tests.simulation.traffic import count_bytes

pytestmark = pytest.mark.faults("simulation")

MODEL = MODELS[0]
SEEDS = range(2)


class Club:
    """Nodes in homes of their own, and a guest that follows the swarm as the gateway of `dsd up` does."""

    def __init__(self, world, size, memory):
        self.world = world
        places = (0.01 + 0.01j * (number % 5) + 0.002 * number for number in range(size))
        computers = (Computer(memory, noise=1.1, place=place, uplink_bytes_per_second=2e5) for place in places)
        self.machines = [world.add(f"home{number}", computer) for number, computer in enumerate(computers)]

    async def start(self, **settings):
        founder, *others = self.machines
        founder.start(MODEL, sizing=SIZING, **settings)
        await self.world.until(lambda: founder.served)
        self.seeds = Seeds.parse([await self.world.join_token()])
        self.ledger = Ledger(founder.data_dir, *founders_key(founder.data_dir, self.seeds.secret), self.seeds.secret)
        token = replace(JoinToken(((founder.address, founder.peer_id),), self.seeds.swarm), secret=self.seeds.secret)
        for machine in others:
            invited = replace(token, invitation=self.ledger.invite(machine.name, may_serve=True))
            machine.start(join=[invited.encode()], sizing=SIZING, **settings)
        await self.world.until(lambda: all(machine.served for machine in self.machines))
        await self.world.until_served()

    async def follow(self, client):
        self.client, swarm = client, Swarm(self.seeds, Secure.from_data_dir(None, self.seeds.secret))
        try:
            while True:
                self.listing = await swarm.roster.follow()
                await client.listing(follow=True)
                await asyncio.sleep(1)
        finally:
            await swarm.close()

    async def seconds_until(self, what, holds, since):
        await self.world.until(holds)
        print(f"{what}: {time.monotonic() - since:.2f} s")
        return time.monotonic() - since


@asynccontextmanager
async def idle_club(world, size=3, memory=900 * MIB, **settings):
    club = Club(world, size, memory)
    await club.start(**settings)
    async with world.client() as client, in_background(club.follow(client)):
        await asyncio.sleep(70 + 1.3 * world.seed)
        yield club


def replicas(world, size=3):
    return idle_club(world, size, 4096 * MIB, layers=f"0:{MODEL.num_layers}")


@simulated
async def test_a_node_among_three_and_a_guest_are_quiet_again_after_a_request(world):
    world.patches.setattr(bandwidth, "REFRESH_SECONDS", 150.0)  # An hourly probe would fall into the measurement.
    async with idle_club(world) as club:
        await club.client.generate(list(b"abc"), max_new_tokens=8)
        await asyncio.sleep(620)
        rates = {name: nbytes // 180 for name, nbytes in (await count_bytes(world.network, 180)).items()}
        print(f"bytes per second: {rates}")
        assert 0 < rates.pop("user") <= 1000
        assert max(rates.values()) <= 2000
        assert len(club.listing.records) == 3


@simulated
async def test_late_answers_in_an_idle_club_start_no_bandwidth_probe(world):
    world.patches.setattr(distant_links, "SLOWDOWN_ROUNDS", 100.0)
    club = Club(world, 2, 4096 * MIB)
    for machine in club.machines:
        machine.computer = replace(machine.computer, place=machine.computer.place / 10, uplink_bytes_per_second=5e6)
    await club.start()
    await asyncio.sleep(5)
    for machine in club.machines:
        machine.computer = replace(machine.computer, link_seconds=LAN_ROUND_TRIP)
    await asyncio.sleep(60)
    assert max((await count_bytes(world.network, 120)).values()) <= 120 * 2000


@simulated
async def test_a_spare_that_becomes_the_faster_replica_wakes_nobody(world):
    async def spares():
        return {record.peer for record in await world.records() if record.placement.is_spare}

    async with idle_club(world, 2, 4096 * MIB) as club:
        before, listed = await spares(), club.listing.records
        [stage] = (machine for machine in club.machines if machine.peer_id not in before)
        stage.computer = replace(stage.computer, layer_seconds=20 * stage.computer.layer_seconds)
        await asyncio.sleep(420)
        assert await spares() == {stage.peer_id}
        assert club.listing.records == listed


@simulated
async def test_a_node_among_fifty_is_quiet(world):
    world.max_callbacks *= 10
    async with replicas(world, 50):
        steady = await count_bytes(world.network, 60)
        period = MembershipConfig().refresh_seconds(50)
        before = {record.peer: record.sequence for record in await world.records()}
        world.skip(period)
        renewals = await count_bytes(world.network, 20)
        assert sum(record.sequence > before[record.peer] for record in await world.records()) == 50
        rates = [steady[name] / 60 + renewals[name] / period for name in world.machines]
        print(f"bytes per second: {sum(rates) / 50:.0f} on average, {max(rates):.0f} at most")
        assert max(rates) <= 4000


@pytest.mark.parametrize("seed", SEEDS)
@simulated
async def test_a_revocation_reaches_the_members_the_revoked_node_and_the_guest(world, seed):
    async with replicas(world) as club:
        (_, member, revoked), began = club.machines, time.monotonic()
        club.ledger.revoke([revoked.name], shared_code=False)
        access = club.client._opener.swarm.roster.revocations.access
        seconds = await asyncio.gather(
            club.seconds_until("member knows", lambda: saved_revocations(member.data_dir, club.seeds.secret).sequence, began),
            club.seconds_until("revoked node exits", lambda: revoked.error, began),
            club.seconds_until("guest knows", lambda: access.revocations.sequence, began),
        )
        assert max(seconds) <= 4


@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize(("fault", "limit"), [("kill", 3), ("freeze", 12)])
@simulated
async def test_a_dead_machine_is_noticed_and_replaced(world, seed, fault, limit):
    async with idle_club(world) as club:
        pipelines, began = world.pipelines(), time.monotonic()
        dead = max(club.machines, key=lambda machine: sum(machine.name in each for each in pipelines))
        others = [machine for machine in club.machines if machine is not dead]
        getattr(dead, fault)()
        assert await club.seconds_until(f"{fault} noticed", lambda: len(club.listing.records) == 2, began) <= limit
        assert await club.seconds_until(f"{fault} replaced", lambda: world.pipelines(among=others), began) <= 90


@pytest.mark.parametrize(("fault", "limit"), [("kill", 1), ("freeze", 8)])
@simulated
async def test_the_first_request_after_a_pause_fails_over(world, fault, limit):
    async with replicas(world) as club:
        began, rows = time.monotonic(), {machine: machine.computed_rows for machine in club.machines}
        request = asyncio.create_task(club.client.generate(list(b"abc"), max_new_tokens=60))

        def working():
            return [machine for machine in club.machines if machine.computed_rows > rows[machine]]

        await club.seconds_until("request starts", working, began)
        await asyncio.sleep(1)
        getattr(working()[0], fault)()
        assert await club.seconds_until(f"failover after {fault}", lambda: len(working()) > 1, time.monotonic()) <= limit
        assert list((await request).token_ids) == MODEL.answer(b"abc", 60)


@simulated
async def test_a_club_in_which_all_have_paused_is_quiet_until_one_resumes(world):
    async with replicas(world) as club:
        for machine in club.machines:
            machine.pause(at_once=True)
        await asyncio.sleep(90)
        rates = {name: nbytes // 60 for name, nbytes in (await count_bytes(world.network, 60)).items()}
        print(f"bytes per second: {rates}")
        assert rates.pop("user") <= 1000
        assert max(rates.values()) <= 2000
        assert not club.listing.records
        club.machines[1].resume()
        await world.until(lambda: club.machines[1].served)
        assert await club.seconds_until("resumption noticed", lambda: club.listing.records, time.monotonic()) <= 3


@simulated
async def test_a_departure_is_dated_from_the_failure_and_not_from_the_last_gossip(world):
    async with replicas(world, 4) as club:
        await asyncio.sleep(60)
        *others, dead = club.machines
        dead.freeze()
        died_at = time.time()
        await asyncio.sleep(30)
        for machine in others:
            seeds = replace(club.seeds, peers=((machine.address, machine.peer_id),), code=None)
            swarm = Swarm(seeds, Secure.from_data_dir(None, seeds.secret))
            [departure] = (await swarm.roster.list_nodes()).departed
            await swarm.close()
            assert departure.at == pytest.approx(died_at, abs=12)


@simulated
async def test_an_idle_guest_tells_a_restored_founder_of_a_later_revocation(world):
    club = Club(world, 1, 4096 * MIB)
    await club.start()
    [founder] = club.machines
    backup = Backup.of_node(founder.data_dir).encode()
    ann = club.ledger.invite("ann", may_serve=False)
    club.ledger.revoke(["ann"])
    async with world.client() as client:
        await asyncio.sleep(5)
        await client.listing(follow=True)
        await asyncio.sleep(5)
        founder.restore(backup)
        founder.start()
        await asyncio.sleep(60)
        await client.listing(follow=True)
        await world.until(lambda: ann.grant in saved_revocations(founder.data_dir, club.seeds.secret), 5)


@simulated
async def test_an_order_reaches_all_nodes_and_the_guest(world):
    async with idle_club(world) as club:
        before, began = {record.order for record in club.listing.records}, time.monotonic()
        world.switch(MODELS[1])
        took = await club.seconds_until("order", lambda: before.isdisjoint(each.order for each in club.listing.records), began)
        assert took <= 3
        await world.until_served(MODELS[1])


@simulated
async def test_a_guests_list_is_marked_as_outdated_until_a_machine_answers_again(world):
    club = Club(world, 1, 4096 * MIB)
    await club.start()
    async with world.client() as client:
        assert (await client.listing(follow=True)).silence is None
        club.machines[0].kill()
        await asyncio.sleep(15)
        assert (await client.listing(follow=True)).silence.startswith("no machine of the swarm answers")
        club.machines[0].start(MODEL)
        await asyncio.sleep(45)
        assert (await client.listing(follow=True)).silence is None


@pytest.mark.parametrize("has_node", [False, True], ids=["guest of the founder", "gateway beside a node"])
@simulated
async def test_an_idle_gateway_opens_no_connection_to_check_a_node_that_hides_no_revocation(world, has_node):
    club = Club(world, 3, 4096 * MIB)
    await club.start(layers=f"0:{MODEL.num_layers}")
    founder, member, _ = club.machines
    seed = (Address("127.0.0.1", member.address.port), member.peer_id) if has_node else (founder.address, founder.peer_id)
    dialled, dial = [], world.network.dial

    async def noting_dial(caller, address):
        if caller is gateway and not address.is_loopback:
            dialled.append(address)
        return await dial(caller, address)

    async with world.client(on=member if has_node else None, join=[club.seeds.token([seed]).encode()]) as client:
        gateway, roster = PROCESS.get(), client._opener.swarm.roster
        world.patches.setattr(roster.discovery, "_sample_contacts", lambda **_: roster.directory.named)
        for second in range(200):
            if second == 60:
                world.patches.setattr(world.network, "dial", noting_dial)
            await client.listing(follow=True)
            await asyncio.sleep(1)
        assert dialled == []
