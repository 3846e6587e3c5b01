"""A node yields to its owner for a while, on battery and at its traffic limit, and returns by itself."""

import asyncio

import pytest

from dsd_core.errors import DsdError
from dsd_core.local_state.resting_node import WAKE_FILE
from dsd_engine.weights.downloaded_bytes import DOWNLOADED
from dsd_node.limits.pause_policy import OWNER_LINGER_SECONDS, UNPLUGGED_GRACE_SECONDS
from dsd_node.limits.traffic import MonthlyTraffic, read_traffic, write_traffic
from dsd_node.metrics import Metrics
from dsd_node.pause_request import request_pause
from dsd_node.pauses import local_time
from dsd_node.relay.server import Relay
from dsd_node.rpc.stage import StageService
from dsd_node.second_node import directory_beside
from dsd_node.sharing.weight_sharing import WeightSharing
from testbed.simulation.machine import Computer
from testbed.simulation.model import GIB, MIB, SMALL, FakeModel
from testbed.simulation.world import simulated
from tests.node.test_pauses import assert_answers, assert_only_relays

pytestmark = pytest.mark.faults("simulation")
HOUR = 3600


def last_message(machine):
    return next(event["message"] for event in reversed(machine.events) if "message" in event)


async def host_and_laptop(world, *, private=False, **settings):
    host, laptop = world.add("host"), world.add("laptop")
    host.start(SMALL, layers="0:4", private=private)
    laptop.start(layers="4:8", **settings)
    await world.until_served()
    return host, laptop


async def split_in_two(world, **settings):
    """Return two machines that split a model, although either could take over the other's layers."""
    machines = [world.add(name, Computer(download_bytes_per_second=2 * MIB)) for name in ("desk", "attic")]
    machines[0].start(FakeModel("sim/tiny", layer_bytes=MIB, end_bytes=MIB, token_bytes=96 << 10))  # Its KV cache needs both.
    machines[1].start(**settings)
    await world.until(lambda: all(each.served for each in machines), 200)
    await asyncio.sleep(60)
    assert all(len(each.layers) < 8 for each in machines)
    return machines


@simulated
async def test_a_timed_pause_outlasts_a_restart_and_ends_during_a_sleep(world):
    desk = world.add("desk")
    desk.start(SMALL)
    await world.until_served()
    request_pause(desk.config.pause_dir, 2 * HOUR)
    await assert_only_relays(world, desk, desk)
    assert last_message(desk).startswith("until ")
    await desk.stop()
    world.skip(HOUR)
    desk.start(SMALL)
    await assert_only_relays(world, desk, desk)
    world.skip(HOUR)
    await world.until_served()
    await assert_answers(world)


@simulated
async def test_a_volunteer_pauses_on_battery_until_its_owner_needs_it_or_plugs_it_in(world):
    host, laptop = await host_and_laptop(world)
    host.is_on_battery = laptop.is_on_battery = True
    await assert_only_relays(world, laptop, host)
    assert host.served
    with pytest.raises(DsdError, match=r"laptop \(layers 4:8\) went on battery"):
        await assert_answers(world)
    (laptop.config.pause_dir / WAKE_FILE).touch()
    await world.until_served()
    world.skip(OWNER_LINGER_SECONDS)
    await assert_only_relays(world, laptop, host)
    laptop.is_on_battery = False
    await world.until_served()


@pytest.mark.parametrize("is_owners", [True, False])
@simulated
async def test_only_its_owners_requests_keep_a_laptop_on_battery_serving(world, is_owners):
    world.patches.setattr(StageService, "_is_owners", lambda *_: is_owners)
    _, laptop = await host_and_laptop(world)
    await assert_answers(world)
    laptop.is_on_battery = True
    await asyncio.sleep(UNPLUGGED_GRACE_SECONDS + 20)
    assert bool(laptop.served) == is_owners


@pytest.mark.parametrize("settings", [{"private": True}, {"serve_on_battery": True}], ids=["private", "by choice"])
@simulated
async def test_a_laptop_serves_on_battery_in_a_private_swarm_or_by_choice(world, settings):
    _, laptop = await host_and_laptop(world, **settings)
    laptop.is_on_battery = True
    await asyncio.sleep(UNPLUGGED_GRACE_SECONDS + 20)
    assert laptop.served


@simulated
async def test_the_traffic_limit_outlasts_a_restart_and_ends_with_the_month(world):
    host, laptop = await host_and_laptop(world, traffic_limit_bytes=GIB)
    await assert_answers(world)
    await asyncio.sleep(10)
    assert laptop.served
    DOWNLOADED.add(GIB)
    await assert_only_relays(world, laptop, host)
    await laptop.stop()
    assert read_traffic(laptop.data_dir).nbytes > GIB  # The request's messages count too.
    laptop.start()
    await assert_only_relays(world, laptop, host)
    assert last_message(laptop).startswith("its --traffic-limit of 1.0 GiB is used up; it serves from 1 ")
    world.skip(32 * 24 * HOUR)
    await world.until(lambda: laptop.served, 100)


@simulated
async def test_relaying_and_sharing_stop_at_the_traffic_limit_although_the_hand_over_goes_on(world):
    withheld = {}
    for kind in (Relay, WeightSharing):
        world.patches.setattr(kind, "withhold", lambda self, *, is_withheld: withheld.update({type(self): is_withheld}))
    desk, laptop = await split_in_two(world, traffic_limit_bytes=GIB)
    assert withheld == {Relay: False, WeightSharing: False}
    desk.computer = Computer(download_bytes_per_second=1000)
    desk.stored.clear()
    DOWNLOADED.add(GIB)
    await asyncio.sleep(5)
    assert (laptop.is_pausing, laptop.state, withheld) == (True, "ready", {Relay: True, WeightSharing: True})
    world.skip(32 * 24 * HOUR)
    await world.until(lambda: not any(withheld.values()), 5)


@pytest.mark.parametrize(("months_ago", "state"), [(0, "paused"), (12, "ready")])
@simulated
async def test_this_months_traffic_of_a_second_model_counts_too(world, months_ago, state):
    _, laptop = await host_and_laptop(world, traffic_limit_bytes=GIB)
    now = local_time()
    write_traffic(directory_beside(laptop.data_dir), MonthlyTraffic(now.year - months_ago // 12, now.month, GIB))
    await asyncio.sleep(20)
    assert laptop.state == state


@simulated
async def test_the_gossip_that_a_node_starts_counts_as_traffic(world):
    for others in ("on_sent", "on_received"):
        world.patches.setattr(Metrics, others, lambda *_: None)
    _, laptop = await host_and_laptop(world, traffic_limit_bytes=GIB)
    await laptop.stop()
    assert read_traffic(laptop.data_dir).nbytes > 0


@pytest.mark.parametrize("leaving", [0, 1], ids=["the founder", "a member"])
@simulated
async def test_a_pause_during_the_download_of_a_switch_hands_its_layers_over(world, leaving):
    machines = await split_in_two(world)
    world.switch(FakeModel("sim/other"))
    await asyncio.sleep(5)
    machines[leaving].pause()
    await world.until(lambda: machines[leaving].state == "paused", 40)
    assert machines[1 - leaving].served.layers == range(8)
