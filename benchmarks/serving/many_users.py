"""Measure the queue and the routing under many users, on emulated `dense` GPUs with a model of random weights.

    python -m benchmarks many_users [--only agents|overload|replicas] [--seconds S] [--slowdown FACTOR]

agents     six tool loops share one gateway and two stages, whose KV cache holds two of them
overload   64 separate clients ask without pause, on two stages whose KV cache holds 16 requests
replicas   12 users ask without pause, on one replica of the whole model and on three

It needs Linux and a C compiler. All processes are on loopback, and nothing is drafted.
"""

import argparse
import asyncio
import json
import time
from collections import Counter
from collections.abc import AsyncIterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass, field
from itertools import count
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory

import httpx

from benchmarks.devices.requests import random_prompt
from benchmarks.option_types import positive
from benchmarks.overhead.gateway import gateway
from benchmarks.serving.device_node import device_nodes
from dsd_client import SamplingParams
from dsd_client.client import Client
from dsd_core.errors import DsdError
from dsd_core.system.tasks import cancel_all
from testbed.emulation.device_time import Gpus
from testbed.emulation.gpu_profiles import PROFILES
from testbed.emulation.wide_model import write_pair

LAYERS, WIDTH = 2, 32
STAGES = ("0:1", "1:2")
GREEDY = SamplingParams(temperature=0.0, seed=0)

AGENTS, AGENT_PROMPT_TOKENS, AGENT_ANSWER_TOKENS, AGENT_STEP_TOKENS = 6, 1100, 120, 140
AGENT_SLOWDOWN = 3.5
"""With it, a turn of an agent computes for about 30 s."""
CALLERS, CAPACITY = 64, 16
USERS, REPLICAS, REPLICA_SESSIONS = 12, 3, 4
PROMPT_TOKENS, ANSWER_TOKENS = 200, 32
CACHED_SHARE = 0.8
"""The share of the previous prompt from which a follow-up counts as cached. The disk has whole blocks of 128 tokens."""
WARM_UP_SHARE = 0.2
"""The share of a run in which tokens are not counted, because all users begin with a prefill."""


async def main(arguments: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    add = parser.add_argument
    add("--only", choices=list(MEASUREMENTS), help="one measurement")
    add("--seconds", type=float, default=100.0, metavar="S", help="of each run of `overload` and `replicas` (%(default)s)")
    add("--turns", type=positive, default=3, metavar="N", help="of each agent (%(default)s)")
    add("--slowdown", type=float, default=1.0, metavar="FACTOR", help="on the GPUs' times, for a busy host (%(default)s)")
    add("--sessions", type=positive, default=REPLICA_SESSIONS, metavar="N", help="that a replica holds (%(default)s)")
    given = parser.parse_args(arguments)
    with TemporaryDirectory(prefix="dsd-") as folder:
        model = str(write_pair(Path(folder), WIDTH, LAYERS).target)
        for name, measure in MEASUREMENTS.items():
            if given.only in (None, name):
                print(await measure(given, model), flush=True)


def _gpus(slowdown: float) -> Gpus:
    return Gpus(PROFILES["dense"], LAYERS, slowdown=slowdown)


def _kv_tokens(sessions: int, tokens: int) -> int:
    """Return a KV cache that holds this many sessions and no more, even if one peer, which gets seven eighths, has them all."""
    return -(-sessions * tokens * 8 // 7) if sessions < 7 else sessions * tokens


# -- agents ------------------------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class Turn:
    """An agent's finished turn. `seconds` leaves out its wait in the queue."""

    index: int
    is_cached: bool
    seconds: float
    was_queued: bool


async def _agents(given: argparse.Namespace, model: str) -> str:
    longest = AGENT_PROMPT_TOKENS + (given.turns - 1) * AGENT_STEP_TOKENS + AGENT_ANSWER_TOKENS
    caches = "--prefix-cache-minutes", "30", "--prefix-cache-disk", "1"
    async with (
        device_nodes(model, STAGES, _gpus(AGENT_SLOWDOWN * given.slowdown), _kv_tokens(2, longest), *caches) as nodes,
        gateway(nodes.joins, "--model", model, "--temperature", "0", "--drafter", "none", "--speculation", "off") as url,
        httpx.AsyncClient(base_url=url, timeout=None, trust_env=False) as http,
    ):
        await _turn(http, random_prompt(0, 8), 0, answer_tokens=2)  # Nodes give a peer that they have served its full quota.
        loops = await asyncio.gather(*(_agent(http, number, given.turns) for number in range(1, AGENTS + 1)))
    turns = [turn for loop in loops for turn in loop if turn]
    follow_ups = [turn for turn in turns if turn.index]
    return (
        f"agents: {AGENTS * given.turns - len(turns)} of {AGENTS * given.turns} turns failed; "
        f"{sum(turn.is_cached for turn in follow_ups)} of {len(follow_ups)} follow-ups had a cached prefix; "
        f"{sum(turn.was_queued for turn in turns)} turns showed a position; "
        f"the median turn took {median(turn.seconds for turn in turns):.0f} s after its wait"
    )


async def _agent(http: httpx.AsyncClient, number: int, turns: int) -> list[Turn | None]:
    text = random_prompt(number, AGENT_PROMPT_TOKENS + turns * AGENT_STEP_TOKENS)
    return [await _turn(http, text[: -(turns - index) * AGENT_STEP_TOKENS], index) for index in range(turns)]


async def _turn(http: httpx.AsyncClient, prompt: str, index: int, answer_tokens: int = AGENT_ANSWER_TOKENS) -> Turn | None:
    """Stream a completion, and return None if it fails."""
    body = {"prompt": prompt, "max_tokens": answer_tokens, "stream": True, "stream_options": {"include_usage": True}}
    began, was_queued, usage = time.monotonic(), False, None
    async with http.stream("POST", "/v1/completions", json=body) as response:
        async for line in response.aiter_lines():
            if line == ": resumed":
                began, was_queued = time.monotonic(), True
            elif line.startswith("data: {"):
                usage = json.loads(line.removeprefix("data: ")).get("usage")
    if usage is None:
        return None
    is_cached = usage["prompt_tokens_details"]["cached_tokens"] >= CACHED_SHARE * (usage["prompt_tokens"] - AGENT_STEP_TOKENS)
    return Turn(index, is_cached, time.monotonic() - began, was_queued)


# -- users who ask without pause ---------------------------------------------------------------------------------------


@dataclass(slots=True)
class Run:
    """What the users of one run got."""

    finished: list[int]
    """The number of answers of each user."""
    failed: int = 0
    waits: list[float] = field(default_factory=list)
    """The seconds until each request's first token, or until the end of the run."""
    tokens: Counter[str] = field(default_factory=Counter)
    """The tokens after the warm-up, by the address of the first stage."""


@asynccontextmanager
async def _clients(joins: Sequence[str], model: str, number: int) -> AsyncIterator[list[Client]]:
    async with AsyncExitStack() as stack:
        yield [await stack.enter_async_context(Client(joins, model, "none", keep=False)) for _ in range(number)]


async def _run(users: Sequence[Client], seconds: float) -> Run:
    run, seeds = Run([0] * len(users)), count()

    async def ask(number: int) -> None:
        asked_at: float | None = time.monotonic()
        prompt = random_prompt(next(seeds), PROMPT_TOKENS)
        try:
            async for chunk in users[number].stream(prompt, max_new_tokens=ANSWER_TOKENS, sampling=GREEDY, speculation="off"):
                if asked_at is not None:
                    run.waits.append(time.monotonic() - asked_at)
                    asked_at = None
                run.tokens[chunk.route[0]] += len(chunk.token_ids)
            run.finished[number] += 1
        except DsdError:
            run.failed += 1
        finally:
            if asked_at is not None:
                run.waits.append(time.monotonic() - asked_at)

    async def keep_asking(number: int) -> None:
        while True:
            await ask(number)

    tasks = [asyncio.create_task(keep_asking(number)) for number in range(len(users))]
    try:
        await asyncio.sleep(WARM_UP_SHARE * seconds)
        run.tokens.clear()
        await asyncio.sleep((1 - WARM_UP_SHARE) * seconds)
    finally:
        await cancel_all(tasks)
    return run


async def _overload(given: argparse.Namespace, model: str) -> str:
    kv_tokens = _kv_tokens(CAPACITY, PROMPT_TOKENS + ANSWER_TOKENS)
    async with (
        device_nodes(model, STAGES, _gpus(given.slowdown), kv_tokens) as nodes,
        _clients(nodes.joins, model, CALLERS) as clients,
    ):
        run = await _run(clients, given.seconds)
    longest, usual = max(run.waits), median(run.waits)
    return (
        f"overload: {run.finished.count(0)} of {CALLERS} callers finished nothing, and {run.failed} requests failed; "
        f"each finished {min(run.finished)} to {max(run.finished)}; "
        f"the longest wait was {longest:.1f} s, {longest / usual:.2f} times the median"
    )


async def _replicas(given: argparse.Namespace, model: str) -> str:
    kv_tokens = _kv_tokens(given.sessions, PROMPT_TOKENS + ANSWER_TOKENS)
    async with device_nodes(model, [f"0:{LAYERS}"] * REPLICAS, _gpus(given.slowdown), kv_tokens) as nodes:
        runs = {}
        for label, joins, clients in (
            ("one replica", nodes.joins[:1], USERS),
            ("three replicas", nodes.joins, USERS),
            ("three replicas, one client", nodes.joins, 1),
        ):
            async with _clients(joins, model, clients) as users:
                runs[label] = await _run(users * (USERS // clients), given.seconds)
    lines, one = [], runs["one replica"].tokens.total()
    for label, run in runs.items():
        tokens = run.tokens.total()
        shares = " / ".join(f"{100 * each / tokens:.0f}" for _, each in run.tokens.most_common())
        rate = tokens / ((1 - WARM_UP_SHARE) * given.seconds)
        lines.append(f"{label}: {rate:.1f} tokens/s, ratio {tokens / one:.2f}; shares {shares} %; {run.failed} failed")
    return "\n".join(lines)


MEASUREMENTS = {"agents": _agents, "overload": _overload, "replicas": _replicas}

if __name__ == "__main__":
    asyncio.run(main())
