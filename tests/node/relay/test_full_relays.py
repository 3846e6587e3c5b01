"""A starting node without --wait waits if the relays are only full. faults/nat has the same with a real relay."""

import asyncio

import pytest

from dsd_core.errors import NoPeers
from dsd_node.reachability.monitor import ReachabilityMonitor, RelaysFull
from testbed.simulation.model import SMALL
from testbed.simulation.world import simulated


def start_unreachable(world, failures):
    """Start a node whose reachability raises the first of `failures` until that list is empty."""
    real = ReachabilityMonitor.require_reachable

    async def require_reachable(monitor):
        if failures:
            raise failures[0]
        return await real(monitor)

    world.patches.setattr(ReachabilityMonitor, "require_reachable", require_reachable)
    node = world.add("node")
    node.start(SMALL, wait=False)
    return node


@pytest.mark.parametrize("ending", ["a free slot", "a stop signal"])
@simulated
async def test_a_node_says_once_that_the_relays_are_full_and_waits_for(world, caplog, ending):
    node = start_unreachable(world, failures := [RelaysFull("every relay is full")])
    await asyncio.sleep(30)
    assert (node.process is not None, node.fetched_layers) == (True, 0)
    assert caplog.messages.count("waiting: every relay is full") == 1
    if ending == "a free slot":
        failures.clear()
        await world.until(lambda: node.span, seconds=30)
    else:
        await asyncio.wait_for(node.stop(), 5)
    assert node.error is None


@simulated
async def test_a_node_still_exits_if_no_relay_works(world):
    node = start_unreachable(world, [failure := NoPeers("no peer offers a relay")])
    await world.until(lambda: node.error, seconds=30)
    assert node.error is failure
