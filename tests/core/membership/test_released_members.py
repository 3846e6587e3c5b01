"""Calm nodes in one swarm with a node of 0.5.0, which gossips every second and renews its record every 30."""

import asyncio
from contextlib import AsyncExitStack

import pytest

from dsd_client.peers.swarm import Swarm
from dsd_core.network.seeds import Seeds
from dsd_core.network.transport import Secure
from tests.core.membership import nodes
from tests.releases import node

RELEASED_TTL_SECONDS = 120


@pytest.mark.faults("releases")
@pytest.mark.waits
@pytest.mark.parametrize("released", ["60bcc9ec"], indirect=True)
async def test_calm_and_released_nodes_do_not_expire_each_other(released, tmp_path, monkeypatch):
    monkeypatch.setattr(nodes, "ROUND_SECONDS", 1.0)
    async with AsyncExitStack() as cleanup:
        address = cleanup.enter_context(node(released, tmp_path, "--model", "dsd-embedded:F16", "--layers", "0:8"))
        today = [await nodes.GossipNode.start([address]) for _ in range(2)]
        swarm = Swarm(Seeds.parse([address]), Secure.from_data_dir(None))
        for close in (swarm.close, *(each.kill for each in today)):
            cleanup.push_async_callback(close)
        for _ in range(RELEASED_TTL_SECONDS // 10 + 4):
            await asyncio.sleep(10)
            listed = await swarm.roster.list_nodes()  # It asks only the seed.
            assert (len(listed.alive), listed.departed, listed.version) == (3, (), 0)
            assert [len(each.knows) for each in today] == [3, 3]
        assert all(each.membership.gossiper.is_calm for each in today)
