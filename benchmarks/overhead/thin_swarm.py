"""A swarm and its client in a process of their own, which generates on request and reports what that cost.

The file is run by its path, with the checkout as the working directory. It imports only what the latest release has too.
"""

import asyncio
import json
import os
import sys
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import asdict, dataclass
from pathlib import Path

import psutil

from dsd_client import SamplingParams
from dsd_client.client import Client
from dsd_client.drafters.local import DrafterSource, load_drafter
from dsd_client.emulation.local_swarm import LocalSwarm, spans
from dsd_client.target_model import TargetModel
from dsd_engine.loader.find import find_model
from dsd_engine.model.compute_thread import ComputeThread
from testbed.emulation.link_process import LinkProcess
from testbed.emulation.wrong_drafter import WrongDrafts


@dataclass(frozen=True, slots=True)
class Setup:
    """A swarm of `nodes` nodes, and its client."""

    target: str
    drafter: str
    nodes: int
    delay_seconds: float = 0.0
    """The one-way delay of emulated links. At 0 there are none."""
    is_drafter_wrong: bool = False
    threads: int = 1


@dataclass(frozen=True, slots=True)
class Request:
    prompt: list[int]
    tokens: int
    temperature: float
    speculates: bool


@dataclass(frozen=True, slots=True)
class Cost:
    """The costs of one request. Times are milliseconds per token, and CPU times include the prefill."""

    token_ids: list[int]
    tpot: float
    client_cpu: float
    """The client's own process. A drafter's forward passes run in its worker."""
    drafter_cpu: float
    nodes_cpu: float
    """All nodes with their workers."""
    node_megabytes: float
    """The resident memory of the last node with its worker."""


@asynccontextmanager
async def swarm_process(checkout: Path, setup: Setup) -> AsyncIterator[Callable[[Request], Awaitable[Cost]]]:
    """Start the nodes and the client of `checkout`, and yield a function that runs a request there."""
    from testbed.processes import JsonProcess  # This file also runs in earlier checkouts, which lack it.

    environment = os.environ | {"PYTHONPATH": str(checkout), "OMP_NUM_THREADS": str(setup.threads)}
    async with JsonProcess(sys.executable, "-P", __file__, json.dumps(asdict(setup)), cwd=checkout, env=environment) as process:

        async def generate(request: Request) -> Cost:
            return Cost(**await process.ask(asdict(request)))

        yield generate


async def _serve(setup: Setup) -> None:
    async with AsyncExitStack() as stack:
        options: list[list[str]] = []
        if setup.delay_seconds:
            options = (await stack.enter_async_context(LinkProcess(setup.nodes, delay=setup.delay_seconds))).node_options
        layers = spans(find_model(setup.target).shape.num_layers, setup.nodes)
        swarm = await stack.enter_async_context(LocalSwarm(setup.target, layers, threads=setup.threads, options=options))
        others = psutil.Process().children()
        drafter = _wrong_drafter(setup) if setup.is_drafter_wrong else setup.drafter
        client = await stack.enter_async_context(Client(swarm.joins, setup.target, drafter))
        workers = [child for child in psutil.Process().children() if child not in others]
        nodes = [[node, *node.children()] for node in (psutil.Process(node.pid) for node in swarm.nodes)]
        while line := await asyncio.to_thread(sys.stdin.readline):
            cost = await _measure(client, Request(**json.loads(line)), workers, nodes)
            print(json.dumps(asdict(cost)), flush=True)


def _wrong_drafter(setup: Setup) -> DrafterSource:
    target = TargetModel.load(setup.target)
    right = load_drafter(setup.drafter, target.tokenizer, target.shape.vocab_size, ComputeThread("drafter"))
    return WrongDrafts(right, target.shape.vocab_size)


async def _measure(
    client: Client, request: Request, workers: Sequence[psutil.Process], nodes: Sequence[Sequence[psutil.Process]]
) -> Cost:
    def cpu_seconds() -> list[float]:
        return [time.process_time(), _cpu_seconds(workers), sum(map(_cpu_seconds, nodes))]

    before = cpu_seconds()
    sampling = SamplingParams(temperature=request.temperature, seed=1)
    if request.speculates:
        result = await client.generate(request.prompt, max_new_tokens=request.tokens, sampling=sampling)
    else:
        result = await client.generate(request.prompt, max_new_tokens=request.tokens, sampling=sampling, speculation="off")
    tokens = len(result.tokens)
    client_cpu, drafter_cpu, nodes_cpu = (1e3 * (now - then) / tokens for now, then in zip(cpu_seconds(), before, strict=True))
    tpot = 1e3 * (result.stats.seconds - result.stats.seconds_to_first_token) / (tokens - 1)
    resident = sum(process.memory_info().rss for process in nodes[-1] if process.is_running())
    return Cost(result.token_ids, tpot, client_cpu, drafter_cpu, nodes_cpu, resident / 1e6)


def _cpu_seconds(processes: Sequence[psutil.Process]) -> float:
    return float(sum(sum(process.cpu_times()[:2]) for process in processes if process.is_running()))


if __name__ == "__main__":
    asyncio.run(_serve(Setup(**json.loads(sys.argv[1]))))
