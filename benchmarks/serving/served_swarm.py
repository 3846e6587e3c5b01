"""Local nodes and a gateway from any checkout, so that two commits can take turns in one run.

The file is run by its path, with the checkout as the working directory. It imports only what 4ee3588 has too.
"""

import argparse
import asyncio
import json
import os
import sys
from collections.abc import AsyncIterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path

from benchmarks.overhead.gateway import gateway
from dsd_client.emulation.local_swarm import LocalSwarm, spans
from dsd_engine.loader.find import find_model

THIS_CHECKOUT = Path(__file__).resolve().parents[2]


def add_against_option(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "--against", type=lambda path: Path(path).resolve(), metavar="CHECKOUT", help="alternate with that checkout's code"
    )


@asynccontextmanager
async def served_swarms(against: Path | None, model: str, nodes: int, *options: str) -> AsyncIterator[dict[str, str]]:
    """Yield the gateway URLs of this checkout and of `against`, by a suffix for their labels. A node has one thread."""
    checkouts = {"": THIS_CHECKOUT} | ({f" ({against.name})": against} if against else {})
    async with AsyncExitStack() as stack:
        arguments = model, str(nodes), *options
        yield {label: await stack.enter_async_context(_process(path, arguments)) for label, path in checkouts.items()}


@asynccontextmanager
async def _process(checkout: Path, arguments: Sequence[str]) -> AsyncIterator[str]:
    from testbed.processes import JsonProcess  # This file also runs in earlier checkouts, which lack it.

    environment = os.environ | {"PYTHONPATH": str(checkout)}
    async with JsonProcess(sys.executable, "-P", __file__, *arguments, cwd=checkout, env=environment) as process:
        yield await process.read()


async def _serve(model: str, nodes: str, *options: str) -> None:
    layers = spans(find_model(model).shape.num_layers, int(nodes))
    async with (
        LocalSwarm(model, layers, threads=1, options=[["--peer-share", "1"]] * len(layers)) as swarm,
        gateway(swarm.joins, "--model", model, "--temperature", "0", "--no-prefix-cache", *options) as url,
    ):
        print(json.dumps(url), flush=True)
        await asyncio.to_thread(sys.stdin.read)


if __name__ == "__main__":
    asyncio.run(_serve(*sys.argv[1:]))
