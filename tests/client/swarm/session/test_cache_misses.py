"""A request that prefills what its caller has sent before says why, wherever its statistics are shown."""

import asyncio

import numpy as np
import pytest

from dsd_client.cli.commands.generate import summary
from dsd_client.gateway.config import AdmissionConfig
from dsd_client.gateway.engine.admission import Admission
from dsd_client.gateway.engine.metrics import Metrics
from dsd_client.gateway.protocol.events import Finished
from dsd_client.gateway.protocol.telemetry import telemetry
from tests.conftest import LAYERS, swarm_of
from tests.swarm_client import swarm_client

PROMPT = np.random.default_rng(0).integers(1, 300, 200).tolist()
CHANGED = [*PROMPT[:20], 301, *PROMPT[20:]]


async def ask(client, prompt, **options):
    return await client.generate(prompt, max_new_tokens=1, **options)


def miss(result):
    return result.stats.cache_miss, result.stats.prompt_changed_at, result.stats.cache_note


async def test_a_changed_prompt_and_an_eviction_are_named_to_their_caller_only(target):
    async with swarm_of(target, 2, keep_seconds=600.0) as swarm, swarm_client(swarm.addresses, str(target), "none") as client:
        first, changed = await ask(client, PROMPT), await ask(client, CHANGED)
        assert miss(first) == ("", None, "")
        assert miss(changed) == ("prompt_changed", 20, "the prompt changed at token 20")
        assert miss(await ask(client, [*CHANGED, *PROMPT[:9]])) == ("", None, ""), "a hit"
        await swarm.nodes[1].service._kv_allocator.drop_all()
        assert miss(await ask(client, PROMPT)) == ("evicted", None, "the prefix was evicted")
        for caller, guess in ("tom", PROMPT), ("eve", CHANGED):
            assert miss(await ask(client, guess, caller=caller)) == ("", None, "")

    assert "cache miss: the prompt changed at token 20" in summary(changed.stats)
    shown = telemetry([Finished(index, result, ()) for index, result in enumerate((first, changed, changed))])
    assert (shown["cache_miss"], shown["prompt_changed_at"], shown["cache_note"]) == miss(changed)
    metrics = Metrics(Admission(AdmissionConfig()))
    metrics.finished(changed)
    assert b'dsd_gateway_cache_misses_total{reason="prompt_changed"} 1.0' in metrics.exposition()


@pytest.mark.faults("sessions")
async def test_a_conversation_whose_node_has_died_says_that_the_pipeline_moved(target):
    async with swarm_of(target, 1, keep_seconds=600.0) as swarm:
        await swarm.start(target, range(LAYERS), keep_seconds=600.0)
        async with swarm_client(swarm.addresses, str(target), "none", audit=None) as client:
            await ask(client, PROMPT)
            await next(node for node in swarm.nodes if node.service._kv_allocator.kept).kill()
            assert miss(await ask(client, [*PROMPT, *PROMPT[:9]])) == ("pipeline_moved", None, "the pipeline moved")


@pytest.mark.faults("sessions")
async def test_a_change_within_an_open_conversation_is_named(target):
    async with swarm_of(target, 2, keep_seconds=600.0) as swarm, swarm_client(swarm.addresses, str(target), "none") as client:
        notes = []
        async with client.conversation(positions=300) as answers:
            for prompt in PROMPT, [*PROMPT, *PROMPT[:9]], CHANGED:
                async for _ in answers.ask(prompt, max_new_tokens=2):
                    pass
                notes.append(answers.result.stats.cache_note)
        assert notes == ["", "", "the prompt changed at token 20"]


@pytest.mark.faults("sessions")
@pytest.mark.parametrize("keep_seconds", [0.0, 600.0], ids=["without a prefix cache", "with one"])
async def test_nothing_is_blamed_on_an_eviction_that_was_never_cached(target, keep_seconds):
    async with (
        swarm_of(target, 1, keep_seconds=keep_seconds) as swarm,
        swarm_client(swarm.addresses, str(target), "none") as client,
    ):
        results = [*await asyncio.gather(*(ask(client, PROMPT) for _ in range(3))), await ask(client, PROMPT)]
        assert [result.stats.cache_miss for result in results] == [""] * 4
