"""Node processes behind emulated links."""

from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass

from dsd_client.bench.comparison import MODES, Comparison, Mode, compare
from dsd_client.client import Client
from dsd_client.emulation.local_swarm import LocalSwarm, spans
from dsd_engine.loader.find import find_model
from dsd_engine.pytorch.model import resolve
from dsd_engine.weights import toy_model
from testbed.emulation.link_process import LinkProcess
from testbed.emulation.sleeping_drafter import SleepingDrafts
from testbed.emulation.sleeping_model import Agreement, SleepingModel
from testbed.emulation.sleeping_span import StageTime
from testbed.workload import Workload

TEXT_SEED = 1


@dataclass(frozen=True, slots=True)
class LinkedSwarm:
    """A local swarm and the emulated links in front of its nodes."""

    swarm: LocalSwarm
    links: LinkProcess


@asynccontextmanager
async def linked_swarm(
    stages: int,
    *,
    lanes: int = 1,
    model: str = str(toy_model.TARGET),
    options: Sequence[str] = (),
    program: str = "dsd_node",
    threads: int | None = 1,
) -> AsyncIterator[LinkedSwarm]:
    """Start `lanes` pipelines of `stages` nodes, each behind its own link. `threads=None` uses the nodes' default."""
    layers = spans(find_model(model).shape.num_layers, stages) * lanes
    async with LinkProcess(len(layers)) as links:
        behind_links = [[*place, *options] for place in links.node_options]
        async with LocalSwarm(
            model, layers, threads=threads, options=behind_links, program=program, default_threads=threads is None
        ) as swarm:
            yield LinkedSwarm(swarm, links)


@asynccontextmanager
async def sleeping_swarm(stages: int, time: StageTime, *, lanes: int = 1) -> AsyncIterator[LinkedSwarm]:
    """Start a linked swarm of nodes that sleep instead of computing."""
    options = ["--frame-ms", f"{time.frame * 1e3}", "--node-ms", f"{time.node * 1e3}", "--text-seed", f"{TEXT_SEED}"]
    program = "testbed.emulation.sleeping_node"
    async with linked_swarm(stages, lanes=lanes, options=options, program=program) as linked:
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
    async with Client(linked.swarm.joins, drafter=drafts) as client:
        return await compare(client, workload.plan(sleeping_prompts(workload.prompts), modes))
