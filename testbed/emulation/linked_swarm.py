"""Nodes that sleep instead of computing, behind emulated links."""

from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager

from dsd_client.cli.bench.comparison import Comparison, compare
from dsd_client.cli.bench.modes import MODES, Mode
from dsd_client.cli.emulation.linked_swarm import LinkedSwarm, linked_swarm
from dsd_client.swarm.client import SwarmClient
from dsd_client.swarm.config import ClientConfig
from dsd_engine.pytorch.model import resolve
from dsd_engine.weights import toy_model
from testbed.emulation.sleeping_drafter import SleepingDrafts
from testbed.emulation.sleeping_model import Agreement, SleepingModel
from testbed.emulation.sleeping_span import StageTime
from testbed.workload import Workload

TEXT_SEED = 1


@asynccontextmanager
async def sleeping_swarm(stages: int, time: StageTime, *, lanes: int = 1) -> AsyncIterator[LinkedSwarm]:
    """Start a linked swarm of nodes that sleep instead of computing."""
    options = ["--frame-ms", f"{time.frame * 1e3}", "--node-ms", f"{time.node * 1e3}", "--text-seed", f"{TEXT_SEED}"]
    program = "testbed.emulation.sleeping_node"
    async with linked_swarm(str(toy_model.TARGET), stages, lanes=lanes, options=options, program=program, threads=1) as linked:
        yield linked


def sleeping_drafts(agreement: Agreement, step_seconds: float) -> SleepingDrafts:
    """Return a drafter source that matches the target of `sleeping_swarm`."""
    return SleepingDrafts(SleepingModel(TEXT_SEED, resolve(str(toy_model.TARGET)).vocab_size), agreement, step_seconds)


def sleeping_prompts(count: int) -> list[list[int]]:
    """Return short prompts that each lead to a different completion."""
    return [[100 + number, 200, 300] for number in range(count)]


async def compare_at(
    linked: LinkedSwarm, delay_ms: float, drafts: SleepingDrafts, workload: Workload, modes: Sequence[Mode] = MODES
) -> Comparison:
    """Set the one-way delay of a sleeping swarm and compare decoding modes with a fresh client."""
    await linked.links.set_delay(delay_ms / 1e3)
    async with SwarmClient(ClientConfig(linked.swarm.joins, drafter=drafts)) as client:
        return await compare(client, workload.plan(sleeping_prompts(workload.prompts), modes))
