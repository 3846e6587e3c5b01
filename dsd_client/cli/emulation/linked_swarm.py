"""Node processes on this machine, each behind an emulated link."""

import asyncio
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass

from dsd_client.cli.emulation.link_process import LinkProcess
from dsd_client.cli.emulation.local_swarm import START_SECONDS, LocalSwarm, spans
from dsd_core.errors import UsageError
from dsd_engine.loader.find import find_model


@dataclass(frozen=True, slots=True)
class LinkedSwarm:
    """A local swarm and the emulated links in front of its nodes."""

    swarm: LocalSwarm
    links: LinkProcess


@asynccontextmanager
async def linked_swarm(
    model: str,
    stages: int,
    *,
    lanes: int = 1,
    delay: float = 0.0,
    options: Sequence[str] = (),
    program: str = "dsd_node",
    threads: int | None = None,
    start_seconds: float = START_SECONDS,
) -> AsyncIterator[LinkedSwarm]:
    """Start `lanes` pipelines of `stages` nodes each, with a one-way `delay` in seconds. See `LocalSwarm` for the rest."""
    num_layers = (await asyncio.to_thread(find_model, model)).shape.num_layers
    if stages > num_layers:
        raise UsageError(f"{stages} nodes cannot share the model's {num_layers} layers", "use fewer nodes")
    layers = spans(num_layers, stages) * lanes
    async with LinkProcess(len(layers), delay=delay) as links:
        behind_links = [[*place, *options] for place in links.node_options]
        swarm = LocalSwarm(model, layers, threads=threads, options=behind_links, program=program, start_seconds=start_seconds)
        async with swarm:
            yield LinkedSwarm(swarm, links)
