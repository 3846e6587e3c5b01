"""Prompt log-probabilities when a stage dies, and from a node in another process."""

import asyncio

import pytest

from dsd_client import SyncClient
from tests.client.gateway.test_harnesses import expected, log_probs
from tests.client.swarm.session.test_long_prompts import PROMPT, slow_down
from tests.conftest import LAYERS
from tests.releases import QUESTION, ROOT, node
from tests.swarm_client import swarm_client

pytestmark = pytest.mark.faults("failover")


async def test_scoring_fails_over_to_another_stage(target, new_swarm):
    nodes = [await new_swarm.start(target, range(LAYERS)) for _ in range(2)]
    for stage in nodes:
        slow_down(stage, 0.05)
    killing = []

    def kill_once(done, _):
        if done and not killing:
            killing.append(asyncio.create_task(next(stage for stage in nodes if stage.sessions).kill()))

    async with swarm_client(new_swarm.addresses, str(target), "none") as client:
        scores = await client.score(PROMPT * 2, on_prefill=kill_once)
    await killing[0]
    assert (log_probs(scores), scores.reroutes) == (expected(target, PROMPT * 2), 1)


def test_sync_client_scores_match_the_generated_logprobs(tmp_path):
    with node(ROOT, tmp_path) as address, SyncClient([address], drafter="none") as client:
        ids = client.target.tokens(QUESTION)
        generated = client.generate(ids, max_new_tokens=4, logprobs=1).tokens
        scores = client.score([*ids, *(token.id for token in generated)], start=len(ids))
    assert scores.log_likelihood == pytest.approx(sum(token.log_prob for token in generated), abs=1e-3)
