"""SmolLM2 gives the same output on the first non-CPU device of the installed llama.cpp as on the CPU.

With a Vulkan build, Mesa's software driver counts as such a device if GGML_VK_VISIBLE_DEVICES=0 is set. The tests then take
minutes with GGML_VK_DISABLE_COOPMAT=1 and GGML_VK_DISABLE_COOPMAT2=1, and hours without.
"""

import os
import signal
from collections.abc import AsyncIterator
from contextlib import closing
from typing import Any

import pytest
import pytest_asyncio

from dsd_client import Result, SamplingParams
from dsd_client.cli.emulation.local_swarm import LocalSwarm, spans
from dsd_client.swarm.client import SwarmClient
from dsd_core.errors import PeerLost, UsageError
from dsd_engine.llama_cpp.ipc.process import WorkerProcess
from dsd_engine.llama_cpp.native.devices import CPU
from dsd_engine.llama_cpp.sizing.full_attention import INITIAL_SEQUENCES, MIN_SEQUENCES_PER_SESSION
from tests.conftest import Reference
from tests.faults.gguf.test_smollm2 import LAYERS, MODEL, MODES, SAMPLINGS, reference_of
from tests.swarm_client import swarm_client

STORY = "One fish, two fish, three fish. One fish, two fish, three fish. One fish,"
NEW = 16


@pytest.fixture(scope="module")
def device(smollm2: str) -> str:
    try:
        with closing(WorkerProcess.start()) as worker:
            found = [device.name for device in worker.devices("all") if device.kind != CPU]
    except UsageError as error:
        pytest.skip(str(error))
    if not found:
        pytest.skip("not applicable: llama.cpp has no device here but the CPU")
    return found[0]


def on(device: str, nodes: int) -> LocalSwarm:
    return LocalSwarm(MODEL, spans(LAYERS, nodes), threads=1, options=[("--device", device, "--keep", "30")] * nodes)


@pytest_asyncio.fixture(scope="module", loop_scope="session")
async def references(device: str) -> list[Reference]:
    async with on("cpu", 1) as swarm, swarm_client(swarm.joins, MODEL) as client:
        results = [await answer(client, sampling, speculation="off", logprobs=2) for sampling in SAMPLINGS]
        return [reference_of(result, NEW) for result in results]


@pytest_asyncio.fixture(scope="module", loop_scope="session", params=[1, 2], ids=["alone", "chain"])
async def swarm(device: str, request: pytest.FixtureRequest) -> AsyncIterator[LocalSwarm]:
    async with on(device, request.param) as swarm:
        yield swarm


async def answer(client: SwarmClient, sampling: SamplingParams, text: str = STORY, **options: Any) -> Result:
    return await client.generate(text, max_new_tokens=NEW, sampling=sampling, **options)


def test_device_log_lines_are_not_reported_as_the_cause_of_a_worker_exit(device: str) -> None:
    with closing(WorkerProcess.start()) as worker:
        os.kill(worker.pid, signal.SIGKILL)
        with pytest.raises(PeerLost, match="it was killed"):
            worker.ask("devices")


async def test_every_mode_gives_the_cpus_output(swarm: LocalSwarm, references: list[Reference]) -> None:
    accepted = 0
    async with swarm_client(swarm.joins, MODEL, "ngram", keep=False) as client:
        for sampling, reference in zip(SAMPLINGS, references, strict=True):
            for mode in MODES:
                result = await answer(client, sampling, **mode)
                reference.assert_same(result.token_ids)
                accepted += result.stats.accepted
                print(mode, f"{result.stats.near_ties} near ties, {result.stats.accepted} drafts accepted")
    assert accepted, "no draft was right, so little was tried"


async def test_a_cached_prefix_is_restored_after_another_clients_requests(swarm: LocalSwarm) -> None:
    """More conversations than stay resident swap the shortest out to host memory."""
    async with swarm_client(swarm.joins, MODEL, "ngram") as client, swarm_client(swarm.joins, MODEL, "ngram") as other:
        first = await answer(client, SAMPLINGS[0])
        longer = STORY + first.text
        for number in range(INITIAL_SEQUENCES // MIN_SEQUENCES_PER_SESSION):
            await other.generate(f"{number}. {longer} {longer}", max_new_tokens=1, caller="meanwhile")
        again = await answer(client, SAMPLINGS[0], longer, logprobs=2)
        assert again.stats.cached_tokens > again.stats.prompt_tokens // 2
        anew = await answer(other, SAMPLINGS[0], longer, logprobs=2)
        assert not anew.stats.cached_tokens
        reference_of(anew, NEW).assert_same(again.token_ids)
