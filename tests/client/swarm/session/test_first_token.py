"""The cost of a healthy request's first token, in round trips between the client and the swarm."""

import asyncio
import time
from dataclasses import replace

import pytest

from testbed.simulation.machine import Computer
from testbed.simulation.model import MIB, FakeModel
from testbed.simulation.world import simulated

MODEL = FakeModel("sim/quick", num_layers=4, layer_bytes=100 * MIB, token_bytes=MIB // 20, end_bytes=MIB)
ROUND_TRIP = 0.2
"""The client's distance from the swarm, in seconds. Computation and the hops between stages take next to no time."""


@pytest.mark.faults("simulation")
@pytest.mark.parametrize("replicas", [1, 2])
@simulated
async def test_the_first_token_of_a_healthy_request_takes_the_fewest_round_trips(world, replicas):
    for index, layers in enumerate(["0:2", "2:4"] * replicas):
        (machine := world.add(f"node{index}", Computer(layer_seconds=1e-4, row_share=0.001))).start(MODEL, layers=layers)
        await world.until(lambda machine=machine: machine.served)
    await world.until_served()
    world.laptop.computer = replace(world.laptop.computer, link_seconds=ROUND_TRIP)

    async def round_trips(prompt, pause=0.0):
        await asyncio.sleep(pause)
        began = time.monotonic()
        times = [time.monotonic() async for chunk in client.stream(list(prompt), max_new_tokens=1) if chunk.tokens]
        return round((times[0] - began) / ROUND_TRIP)

    async with world.client(audit=None) as client:
        document = b"the quick brown fox " * 100
        found = {
            "first": await round_trips(b"abc"),
            "after a pause": await round_trips(b"bcd", pause=5),
            "at once": await round_trips(b"cde"),
            "a long new prompt": await round_trips(document, pause=5),
            "its next turn": await round_trips(document + b"and", pause=5),
        }
    # A peer list and the probes are reused for 2 s. A long prompt waits for the stages' lookup, and asks replicas before that.
    assert found == {"first": 1, "after a pause": 3, "at once": 1, "a long new prompt": 3 + replicas, "its next turn": 3}
