"""A DSD swarm and llama.cpp's RPC servers for the same model, as in a home: the user sits at one of the machines."""

from collections.abc import AsyncIterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass
from pathlib import Path

from benchmarks.baselines.llama_rpc import LlamaRpc
from dsd_client.emulation.local_swarm import LocalSwarm, spans
from dsd_engine.loader.find import find_model
from testbed.emulation.link_process import LinkProcess


@dataclass(frozen=True, slots=True)
class Home:
    """The running machines. Without `links` they talk over plain loopback."""

    swarm: LocalSwarm
    links: LinkProcess | None
    rpc: LlamaRpc | None

    async def set_delay(self, seconds: float) -> None:
        """Set the one-way delay of DSD's links. RPC takes its delay with each request."""
        if self.links is not None:
            await self.links.set_delay(seconds)


@asynccontextmanager
async def home(
    model: str,
    machines: int,
    *,
    has_links: bool,
    rpc_programs: Path | None = None,
    threads: int | None = 1,
    last_options: Sequence[str] = (),
) -> AsyncIterator[Home]:
    """Start `machines` nodes with equal spans, and as many RPC servers if their programs are given.

    Each system gets its best place for the user: DSD's first stage has no link, nor has RPC's last server, whose logits would
    cross it. `threads=None` leaves the choice to the nodes. `last_options` are further options of the last node.
    """
    layers = spans(find_model(model).shape.num_layers, machines)
    async with AsyncExitStack() as stack:
        rpc = links = None
        if rpc_programs is not None:
            rpc = await stack.enter_async_context(LlamaRpc(rpc_programs, model, machines, threads))
        options: list[list[str]] = [[] for _ in layers]
        if has_links and machines > 1:
            links = await stack.enter_async_context(LinkProcess(machines - 1))
            options[1:] = links.node_options
        options[-1] += last_options
        swarm = LocalSwarm(model, layers, threads=threads, options=options, default_threads=threads is None)
        yield Home(await stack.enter_async_context(swarm), links, rpc)
