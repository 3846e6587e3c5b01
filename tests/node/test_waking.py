"""Every client on a laptop wakes its node from a pause on battery, and only if the model is down without that."""

import asyncio
from contextlib import asynccontextmanager
from dataclasses import asdict

import pytest

from dsd_client import Client
from dsd_client.gateway.config import GatewayConfig
from dsd_client.gateway.gateway import Gateway
from dsd_client.gateway.protocol.inference import InferenceRequest, RawPrompts
from dsd_core.errors import DsdError
from dsd_core.local_state.home_files import HomeFiles, LauncherState, Phase
from dsd_core.local_state.resting_node import DIRECTORY_VARIABLE, WAKE_FILE
from dsd_core.network.private_json import write_json
from dsd_core.system.tasks import in_background
from dsd_node.directory_lock import DirectoryLock
from dsd_node.limits.pause_policy import OWNER_LINGER_SECONDS
from testbed.simulation.model import SMALL
from testbed.simulation.world import simulated
from tests.node.test_pauses import assert_only_relays
from tests.node.test_yielding import host_and_laptop

PROMPT = [1, 2]
MAX_WAKE_SECONDS = 30


@asynccontextmanager
async def on_laptop(world, laptop):
    """Publish a simulated node's state as its `dsd up` would, and let the clients find it."""
    home, phases = HomeFiles(laptop.config.pause_dir), {"ready": Phase.SERVING, "paused": Phase.WAITING}
    world.patches.setenv(DIRECTORY_VARIABLE, str(home.directory))

    async def publish():
        published = None
        while True:
            reasons = (event["reason"] for event in reversed(laptop.events) if event["event"] == "pausing")
            state = LauncherState(phases.get(laptop.state, Phase.LOADING), pause=next(reasons) if laptop.is_pausing else "")
            if state != published:
                write_json(home.state_file, asdict(state))
            published = state
            await asyncio.sleep(0.2)

    with DirectoryLock(home.directory) as lock:
        lock.take()
        async with in_background(publish()):
            yield


async def assert_answers_soon(client):
    async with asyncio.timeout(MAX_WAKE_SECONDS):
        assert list((await client.generate(PROMPT, max_new_tokens=4)).token_ids) == SMALL.answer(PROMPT, 4)


@pytest.mark.faults("simulation")
@simulated
async def test_a_program_wakes_the_node_when_it_connects_and_again_after_a_rest(world):
    host, laptop = await host_and_laptop(world)
    async with on_laptop(world, laptop):
        laptop.is_on_battery = True
        await assert_only_relays(world, laptop, host)
        client = Client([await world.join_token()], drafter="none")
        await assert_answers_soon(client)
        world.skip(OWNER_LINGER_SECONDS)
        await assert_only_relays(world, laptop, host)
        await assert_answers_soon(client)
        await client.close()


@pytest.mark.faults("simulation")
@simulated
async def test_a_gateways_request_waits_for_a_wake_that_an_earlier_one_has_begun(world):
    host, laptop = await host_and_laptop(world)
    async with on_laptop(world, laptop), world.client() as client:
        gateway = Gateway(client, GatewayConfig(is_public=True))
        laptop.is_on_battery = True
        await assert_only_relays(world, laptop, host)

        async def is_served_once_prepared(delay):
            await asyncio.sleep(delay)
            await gateway.prepare(InferenceRequest(RawPrompts([PROMPT]), max_tokens=4))
            return bool(laptop.served)

        assert await asyncio.gather(*map(is_served_once_prepared, (0, 1.5))) == [True, True]


@pytest.mark.faults("simulation")
@pytest.mark.parametrize("cause", ["a replica serves", "its owner has paused it"])
@simulated
async def test_a_request_leaves_the_node_alone_if_a_wake_is_needless_or_unwanted(world, cause):
    host, laptop = await host_and_laptop(world)
    async with on_laptop(world, laptop):
        client = Client([await world.join_token()], drafter="none", timeout=10)
        if cause == "a replica serves":
            world.add("replica").start(layers="4:8")
            laptop.is_on_battery = True
            await assert_only_relays(world, laptop, host)
            await assert_answers_soon(client)
        else:
            laptop.pause()
            await assert_only_relays(world, laptop, host)
            with pytest.raises(DsdError, match="was paused"):
                await client.generate(PROMPT, max_new_tokens=4)
        await client.close()
    assert not (laptop.config.pause_dir / WAKE_FILE).exists()
