"""A batch job through the gateway's queue and the SDK to a simulated node."""

import asyncio

import pytest

from dsd_client.gateway.engine.admission import Admission, AdmissionConfig
from dsd_client.peers.stage import Stage
from testbed.simulation.model import SMALL
from testbed.simulation.world import simulated

pytestmark = pytest.mark.faults("simulation")


def row(number):
    return list(b"Label the row. " * 2 + b"%d kelp" % number)


@simulated
async def test_no_row_is_refused_after_the_node_has_stalled(world):
    """Rows that wait for a machine lend their slots. If all did, they would overflow the node's queue on its return."""
    (desk := world.add("desk")).start(SMALL)
    await world.until_served()
    admission = Admission(AdmissionConfig())

    async def ask(number):
        async with admission.turn() as turn:
            result = await client.generate(row(number), max_new_tokens=1, on_wait=turn.on_wait, on_queue=turn.on_queue)
        assert list(result.token_ids) == SMALL.answer(row(number), 1)

    async with world.client() as client:
        await ask(0)
        desk.freeze()
        batch = asyncio.gather(*map(ask, range(130)), return_exceptions=True)
        await asyncio.sleep(60)
        desk.thaw()
        assert [str(error) for error in await batch if error] == []


@simulated
async def test_requests_that_arrive_together_share_their_probes(world, monkeypatch):
    world.add("desk").start(SMALL)
    await world.until_served()
    probe, probes = Stage.at, []
    monkeypatch.setattr(Stage, "at", lambda *arguments: probes.append(None) or probe(*arguments))
    async with world.client() as client:
        counts = []
        for requests in (20, 200):
            await asyncio.sleep(5)
            probes.clear()
            assert set(await asyncio.gather(*(client.context_length() for _ in range(requests)))) == {SMALL.max_positions}
            counts.append(len(probes))
    assert 0 < counts[1] <= counts[0]
