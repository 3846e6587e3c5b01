"""A batch job through the gateway's queue and the SDK to a simulated node."""

import asyncio

import pytest

from dsd_client.gateway.config import AdmissionConfig
from dsd_client.gateway.engine.admission import Admission
from dsd_client.gateway.engine.generation import CompletionGroup, GenerationRequest
from dsd_client.gateway.models.score_cache import ScoreCache
from dsd_client.swarm.peers.stage import Stage
from dsd_core.system.tasks import cancel_all
from testbed.simulation.model import MIB, SMALL, FakeModel
from testbed.simulation.world import simulated
from tests.simulation.fault_pairs import COMPUTER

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


async def complete(client, admission, sender, prompt, scores=None):
    """Run a request as the gateway does. With the cache `scores`, its prompt is scored too."""
    request = GenerationRequest(
        prompts=(prompt,), choices=1, max_new_tokens=1, stop=(), options={"caller": sender}, sender=sender,
        prompt_logprobs=0 if scores else None,
    )  # fmt: skip
    async with CompletionGroup(client, admission, request, score_cache=scores) as group:
        return [event async for event in group.events()][-1].result


@pytest.mark.parametrize("is_scored", [False, True], ids=["completions", "scores of one prefix"])
@simulated
async def test_a_batch_that_waits_for_the_large_machine_does_not_hold_up_a_chat_on_the_small_one(world, is_scored):
    model = FakeModel("sim/four", num_layers=4, layer_bytes=100 * MIB, token_bytes=MIB // 20, end_bytes=MIB)
    large, small = world.add("large", COMPUTER), world.add("small", COMPUTER)
    for machine, memory in ((large, None), (small, 550 * MIB)):
        machine.start(model, layers="0:4", memory=memory)
        await world.until(lambda machine=machine: machine.served)
    await asyncio.sleep(5)
    admission = Admission(AdmissionConfig(running=2))
    async with world.client(audit=None) as client:
        scores = ScoreCache(client) if is_scored else None
        await complete(client, admission, "chat", row(0))
        large.kill()
        await asyncio.sleep(5)
        prompts = [[*b"row " * 500, *row(number)] for number in range(20)]
        batch = [asyncio.create_task(complete(client, admission, "batch", prompt, scores)) for prompt in prompts]
        await asyncio.sleep(15)
        result = await asyncio.wait_for(complete(client, admission, "chat", row(1)), 10)
        assert not any(task.done() for task in batch)
        await cancel_all(batch)
    assert list(result.token_ids) == model.answer(row(1), 1)


@simulated
async def test_no_request_is_refused_when_more_senders_have_waited_than_the_node_queues(world):
    (desk := world.add("desk")).start(SMALL)
    await world.until_served()
    admission = Admission(AdmissionConfig())
    async with world.client(audit=None) as client:
        await complete(client, admission, "first", row(0))
        desk.freeze()
        requests = (complete(client, admission, f"key {number}", row(number)) for number in range(130))
        batch = asyncio.gather(*requests, return_exceptions=True)
        await asyncio.sleep(40)
        desk.thaw()
        assert [str(each) for each in await batch if isinstance(each, Exception)] == []
