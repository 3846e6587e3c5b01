"""A session names the layers that it expects of each stage."""

import pytest

from dsd_client.swarm.session import lane_link
from dsd_core.errors import DsdError
from testbed.simulation.world import simulated
from tests.swarm_client import swarm_client


@simulated
async def test_a_stage_refuses_a_session_for_other_layers_and_the_client_chooses_again(two_stages, target, monkeypatch):
    build, stale = lane_link._request, [True]

    def request(*given):
        built = build(*given)
        if stale:
            built.end_layer += stale.pop()
        return built

    monkeypatch.setattr(lane_link, "_request", request)
    prompt = list(range(5, 12))
    async with swarm_client(two_stages.addresses, str(target), "none") as client:
        answer = await client.generate(prompt, max_new_tokens=4)
    async with swarm_client(two_stages.addresses, str(target), "none", timeout=0.5) as client:
        stale += [True] * 100
        with pytest.raises(DsdError, match="still loading"):
            await client.generate(prompt, max_new_tokens=4)
    target.greedy(prompt, 4).assert_same(answer.token_ids)
