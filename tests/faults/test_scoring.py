"""Prompt log-probabilities when a stage dies, and in a swarm that has older nodes."""

import asyncio

import openai as sdk
import pytest

from dsd_client import Client, SyncClient
from dsd_core.errors import Refused
from dsd_node.rpc.stage import StageService
from tests.client.gateway.conftest import served
from tests.client.gateway.test_harnesses import expected, log_probs
from tests.client.session.test_long_prompts import PROMPT, slow_down
from tests.conftest import LAYERS
from tests.releases import QUESTION, ROOT, node

pytestmark = pytest.mark.faults("releases")


async def test_scoring_fails_over_to_another_stage(target, new_swarm):
    nodes = [await new_swarm.start(target, range(LAYERS)) for _ in range(2)]
    for stage in nodes:
        slow_down(stage, 0.05)
    killing = []

    def kill_once(done, _):
        if done and not killing:
            killing.append(asyncio.create_task(next(stage for stage in nodes if stage.sessions).kill()))

    async with Client(new_swarm.addresses, str(target), "none") as client:
        scores = await client.score(PROMPT * 2, on_prefill=kill_once)
    await killing[0]
    assert (log_probs(scores), scores.reroutes) == (expected(target, PROMPT * 2), 1)


async def test_only_the_last_stage_must_support_scoring(target, new_swarm, monkeypatch):
    first, last = range(2), range(2, LAYERS)
    old, describe = set(), StageService.Describe

    async def as_released(self, request, context):
        description = await describe(self, request, context)
        if description.end_layer in old:
            description.protocol_version = 2
        return description

    monkeypatch.setattr(StageService, "Describe", as_released)
    await new_swarm.start(target, first)
    await new_swarm.start(target, last)
    old.add(first.stop)
    async with Client(new_swarm.addresses, str(target), "none") as client:
        assert log_probs(await client.score(PROMPT[:9])) == expected(target, PROMPT[:9])
    old.add(last.stop)
    async with (
        Client(new_swarm.addresses, str(target), "none") as client,
        served(client) as gateway,
        gateway.openai() as openai,
    ):
        with pytest.raises(Refused, match="too old for prompt log-probabilities; update DSD there"):
            await client.score(PROMPT)
        with pytest.raises(sdk.InternalServerError, match="too old for prompt log-probabilities"):
            await openai.completions.create(model=gateway.model, prompt=PROMPT, echo=True, logprobs=1)
        assert (await client.generate(PROMPT[:9], max_new_tokens=1)).tokens


@pytest.mark.parametrize("released", ["4ee3588"], indirect=True)
async def test_a_released_last_stage_gives_the_same_log_likelihood(released, tmp_path):
    likelihoods = []
    with node(ROOT, tmp_path / "first", "--layers", "0:4") as first:
        for source in (ROOT, released):
            with node(source, tmp_path / source.name, "--layers", "4:8") as last:
                async with Client([first, last], drafter="none") as client:
                    likelihoods.append((await client.score(QUESTION)).log_likelihood)
    assert likelihoods[1] == pytest.approx(likelihoods[0], abs=1e-3)


@pytest.mark.rotating
@pytest.mark.parametrize("released", ["4dd0394", "a4d195b"], indirect=True)
async def test_only_a_last_stage_older_than_scoring_refuses(released, tmp_path):
    with node(ROOT, tmp_path / "last", "--layers", "4:8") as last, node(ROOT, tmp_path / "first", "--layers", "0:4") as first:
        async with Client([first, last], drafter="none") as client:
            likelihood = (await client.score(QUESTION)).log_likelihood
        with node(released, tmp_path / "old first", "--layers", "0:4") as old:
            async with Client([old, last], drafter="none") as client:
                scores = await client.score(QUESTION)
            assert (scores.route[0], scores.log_likelihood) == (old, pytest.approx(likelihood, abs=1e-3))
        with node(released, tmp_path / "old last", "--layers", "4:8") as old:
            async with Client([first, old], drafter="none") as client:
                with pytest.raises(Refused, match=f"the peer at {old} is too old for prompt log-probabilities"):
                    await client.score(QUESTION)


def test_sync_client_scores_match_the_generated_logprobs(tmp_path):
    with node(ROOT, tmp_path) as address, SyncClient([address], drafter="none") as client:
        ids = client.target.tokens(QUESTION)
        generated = client.generate(ids, max_new_tokens=4, logprobs=1).tokens
        scores = client.score([*ids, *(token.id for token in generated)], start=len(ids))
    assert scores.log_likelihood == pytest.approx(sum(token.log_prob for token in generated), abs=1e-3)
