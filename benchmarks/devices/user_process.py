"""A user's client in a process of its own: it reads requests from stdin, and prints each result, as lines of JSON.

The file is run by its path, on an emulated machine. It imports only the public SDK.
"""

import asyncio
import json
import sys
import time
from typing import Any

import uvloop

from dsd_client import SamplingParams
from dsd_client.swarm.client import SwarmClient
from dsd_client.swarm.config import ClientConfig
from dsd_core.errors import DsdError


async def _serve(joins: list[str], model: str, drafter: str) -> None:
    """Answer one request at a time. The next line, which may be empty, cancels a request that is under way."""
    async with SwarmClient(ClientConfig(joins, model, drafter)) as client:
        print("{}", flush=True)
        async with asyncio.TaskGroup() as tasks:
            answering = None
            while True:
                line = await asyncio.to_thread(sys.stdin.readline)
                if answering is not None:
                    answering.cancel()
                if not line:
                    return
                if line.strip():
                    answering = tasks.create_task(_answer(client, **json.loads(line)))


async def _answer(client: SwarmClient, number: int, prompt: str | list[int], temperature: float = 0.0, **options: Any) -> None:
    reply: dict[str, Any] = {"number": number, "started": time.monotonic()}
    try:
        reply |= (await client.generate(prompt, sampling=SamplingParams(temperature, seed=0), **options)).as_json()
    except DsdError as error:
        reply["error"] = str(error)
    print(json.dumps(reply), flush=True)


if __name__ == "__main__":
    uvloop.run(_serve(*json.loads(sys.argv[1])))  # as `dsd-client` and the gateway do
