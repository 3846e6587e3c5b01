"""A long-lived client for a namespace. It reads one JSON request per line, and reports its first token and its result."""

import asyncio
import json
import sys
import time

from dsd_client import SamplingParams
from dsd_core.cli import command
from dsd_core.errors import DsdError
from tests.swarm_client import swarm_client

SAMPLING = SamplingParams(temperature=3.0, seed=1)
"""Hot, so that the toy model neither repeats itself nor stops early."""


def report(**message):
    print(json.dumps(message), flush=True)


async def complete(client, prompt, tokens):
    began_at = heard_at = time.monotonic()
    stall, route = 0.0, ()
    async with client.conversation(positions=len(prompt) + tokens, speculation="off", sampling=SAMPLING) as answers:
        async for chunk in answers.ask(prompt, max_new_tokens=tokens):
            if not route:
                report(event="first token")
            stall, heard_at, route = max(stall, time.monotonic() - heard_at), time.monotonic(), chunk.route
        result = answers.result
    seconds = time.monotonic() - began_at
    report(event="done", tokens=result.token_ids, route=route, reroutes=result.stats.reroutes, stall=stall, seconds=seconds)


async def main(join, patience):
    async with swarm_client([join], drafter="none", audit=None, keep=False, timeout=float(patience)) as client:
        report(event="ready")
        while line := await asyncio.to_thread(sys.stdin.readline):
            try:
                await complete(client, **json.loads(line))
            except DsdError as error:
                report(event="failed", error=f"{type(error).__name__}: {error}")


if __name__ == "__main__":
    command.run(main(*sys.argv[1:]))
