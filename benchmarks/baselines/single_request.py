"""Time single requests on a swarm and client of whichever release is on PYTHONPATH.

    PYTHONPATH=CHECKOUT python -P benchmarks/baselines/single_request.py MODEL NODES THREADS

Each line of stdin holds a token limit, a speculation mode and a prompt; the reply is seconds per token. The script must run
on the first release, so it uses only that release's API.
"""

import asyncio
import sys

from dsd_client.local_swarm import LocalSwarm, spans  # type: ignore[import-not-found]
from dsd_core.model.source import resolve  # type: ignore[import-not-found]

from dsd_client.client import Client


async def main(model: str, nodes: str, threads: str) -> None:
    layers = spans(resolve(model).num_layers, int(nodes))
    async with (
        LocalSwarm(model, layers, threads=int(threads)) as swarm,
        Client(swarm.joins, model, audit=None) as client,
    ):
        print("ready", flush=True)
        while line := await asyncio.to_thread(sys.stdin.readline):
            tokens, speculation, prompt = line.split(maxsplit=2)
            answer = await client.generate(prompt.strip(), max_new_tokens=int(tokens), speculation=speculation)
            print(answer.stats.seconds / max(1, answer.stats.new_tokens), flush=True)


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
