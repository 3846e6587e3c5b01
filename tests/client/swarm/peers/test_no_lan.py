"""$DSD_NO_LAN keeps a client from sending multicast."""

import pytest

from dsd_core.errors import NoPeers
from dsd_core.network.joining import mdns
from testbed.simulation.world import simulated
from tests.swarm_client import swarm_client


@pytest.mark.parametrize(("value", "is_off"), [("1", True), ("True", True), ("0", False), ("", False)])
@simulated
async def test_a_client_searches_the_lan_unless_it_is_forbidden(world, value, is_off):
    searches = []

    async def search(seeds, introduce):
        searches.append(seeds)

    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("DSD_NO_LAN", value)
        patch.setattr(mdns, "search", search)
        with pytest.raises(NoPeers, match="DSD_NO_LAN" if is_off else "answers on the LAN"):
            await swarm_client(["7K2M9-QX4TB-W8HDR-3NF6ZF"]).__aenter__()
    assert bool(searches) != is_off
