"""A real GGUF model in real processes: SmolLM2 on two pipelines of three stages."""

import math
import os
import signal
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest
import pytest_asyncio

from dsd_client import Result, SamplingParams
from dsd_client.cli.emulation.local_swarm import LocalSwarm, spans
from dsd_client.swarm.client import SwarmClient
from dsd_client.swarm.session.setup import NEAR_TIE_NATS
from tests.conftest import Reference
from tests.scale import count
from tests.swarm_client import swarm_client

MODEL, LAYERS = "smollm2", 30
PROMPT = "Once upon a time there was a fisherman who"
NEW = count(40, 40, 64)
SAMPLINGS = SamplingParams(), SamplingParams(temperature=0.7, top_p=0.9, seed=3)
MODES: list[dict[str, Any]] = [
    {"speculation": "off"},
    {"speculation": "blocking", "lookahead": 4},
    {"speculation": "streaming", "candidates": 4},
]

pytestmark = pytest.mark.usefixtures("smollm2")


@pytest_asyncio.fixture(scope="module", loop_scope="session")
async def chains(smollm2: str) -> AsyncIterator[LocalSwarm]:
    async with LocalSwarm(MODEL, spans(LAYERS, 3) * 2, threads=1) as swarm:
        yield swarm


@pytest_asyncio.fixture(scope="module", loop_scope="session")
async def references(smollm2: str) -> list[Reference]:
    """The answers of one node with the whole model."""
    async with LocalSwarm(MODEL, spans(LAYERS, 1), threads=1) as swarm, swarm_client(swarm.joins, MODEL) as client:
        results = [await _answer(client, sampling, speculation="off", logprobs=2) for sampling in SAMPLINGS]
        return [reference_of(result, NEW) for result in results]


async def _answer(client: SwarmClient, sampling: SamplingParams, **options: Any) -> Result:
    return await client.generate(PROMPT, max_new_tokens=NEW, sampling=sampling, **options)


def reference_of(result: Result, tokens: int) -> Reference:
    assert len(result.token_ids) == tokens, "the answer is too short to try much"
    best = [[candidate.score for candidate in token.top] for token in result.tokens]
    margins = [scores[0] - scores[1] if len(scores) > 1 else math.inf for scores in best]  # top-p may leave one
    return Reference(result.token_ids, margins, NEAR_TIE_NATS["quantised"])


async def test_the_same_seed_gives_the_same_text_in_every_mode(chains: LocalSwarm, references: list[Reference]) -> None:
    async with swarm_client(chains.joins[:3], MODEL, "ngram") as client:
        for sampling, reference in zip(SAMPLINGS, references, strict=True):
            for mode in MODES:
                result = await _answer(client, sampling, **mode)
                reference.assert_same(result.token_ids)
                print(mode, f"{result.stats.near_ties} near ties, {result.stats.accepted} drafts accepted")


async def test_a_node_serves_again_after_its_worker_is_killed(chains: LocalSwarm, references: list[Reference]) -> None:
    """The worker is killed in mid-answer, and the other pipeline finishes the request."""
    struck = 0
    async with swarm_client(chains.joins, MODEL, "none", timeout=30) as client:
        for node in chains.nodes:
            chunks = 0
            async with client.conversation(positions=200, sampling=SAMPLINGS[0], speculation="off") as answers:
                async for chunk in answers.ask(client.target.tokens(PROMPT), max_new_tokens=NEW):
                    chunks += 1
                    if chunks == 20 and node.address in chunk.route:
                        os.kill(_engine_of(node.pid), signal.SIGKILL)
                        struck += 1
                references[0].assert_same(answers.result.token_ids)
        assert all(node.process.returncode is None for node in chains.nodes)
    assert struck, "no engine was killed, so nothing was tried"
    async with swarm_client(chains.joins[:3], MODEL, "none") as client:
        references[0].assert_same((await _answer(client, SAMPLINGS[0], speculation="off")).token_ids)


def _engine_of(pid: int) -> int:
    """The process that a node's threads started."""
    children = [(thread / "children").read_text().split() for thread in Path(f"/proc/{pid}/task").iterdir()]
    [engine] = [int(child) for each in children for child in each]
    return engine
