"""Members and clients of the last release share a large public swarm with today's, which ask for nearby nodes."""

import asyncio
import json
import subprocess
import sys
from dataclasses import replace

import pytest

from dsd_client.peers.peer_list import FOR_ROUTING, list_stages
from dsd_core.address import Address
from dsd_core.network.transport import Secure
from dsd_core.pipelines.partition.sample import sample_halves, sample_pipelines
from dsd_node.relay.survey import ping
from testbed.large_swarm import large_swarm
from testbed.processes import spawn
from tests.node.relay.test_choice import member
from tests.releases import environment

pytestmark = [pytest.mark.faults("releases"), pytest.mark.parametrize("released", ["51a1bf0e"], indirect=True)]

MEMBERS = 80
SERVE = f"""
import asyncio, json
from testbed.large_swarm import large_swarm
async def main():
    async with large_swarm({MEMBERS}) as (members, seeds):
        members.membership_proof = b""
        print(json.dumps([str(seeds.peers[0][0]), seeds.peers[0][1]]), flush=True)
        await asyncio.Event().wait()
asyncio.run(main())
"""
LIST = """
import asyncio, json, sys
from dsd_client.peers.swarm import Swarm
from dsd_core.address import Address
from dsd_core.network.seeds import Seeds
from dsd_core.network.transport import Secure
from testbed.large_swarm import HOLDING
async def main():
    transport = Secure.from_data_dir(None)
    swarm = Swarm(Seeds(((Address.parse(sys.argv[1]), sys.argv[2]),)), transport)
    listing = await swarm.roster.listing_of(HOLDING)
    await swarm.close()
    print(json.dumps([transport.peer_id, [record.peer for record in listing.records]]))
asyncio.run(main())
"""


async def test_a_released_member_answers_pings_ignores_landmarks_and_is_found_nearby(released, monkeypatch):
    monkeypatch.setattr("dsd_node.relay.survey.PING_SECONDS", 60.0)
    command, transport = [sys.executable, "-c", SERVE], Secure.from_data_dir(None)
    with spawn(command, cwd=released, env=environment(released), stdout=subprocess.PIPE, text=True) as process:
        listening, peer = json.loads(await asyncio.to_thread(process.stdout.readline))
        address = Address.parse(listening)
        assert await ping(transport, replace(member(address.host, "direct"), peer=peer, addresses=(address,))) > 0
        async with transport.channel(address, peer) as channel:
            records = (await list_stages(channel, "", b"")).alive
            listed = await list_stages(channel, "", b"", FOR_ROUTING, landmarks=[records[0].peer])
    assert (list(listed.alive), listed.nearby) == (sample_pipelines(records, FOR_ROUTING, transport.peer_id), frozenset())
    _, nearby = sample_halves(records, FOR_ROUTING, transport.peer_id, set(), {records[0].handle})
    assert nearby, "the round trips in its records are all that nearness needs"


async def test_a_released_client_gets_the_usual_sample(released):
    async with large_swarm(MEMBERS) as (members, seeds):
        command = [sys.executable, "-c", LIST, *map(str, seeds.peers[0])]
        options = {"cwd": released, "env": environment(released), "capture_output": True, "check": True, "timeout": 120}
        key, listed = json.loads((await asyncio.to_thread(subprocess.run, command, **options)).stdout)
    usual = sample_pipelines([signed.record for signed in members.records], FOR_ROUTING, key)
    assert listed == [record.peer for record in usual]
