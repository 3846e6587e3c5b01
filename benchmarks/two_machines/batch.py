"""Send a batch job to `dsd up` on two machines. Weights and computation are real.

    python -m benchmarks batch --model FILE
    python -m benchmarks batch --bursts 10

A burst is many short chats with one system prompt, all sent at once. The benchmark reports the requests per second, the CPU
time per request of all of DSD's processes, and their resident memory after each burst. The machines are those of
`two_machines`, and need root.
"""

import argparse
import asyncio
import json
import random
import socket
import sys
import time
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, suppress
from dataclasses import dataclass, field
from functools import partial
from itertools import count, islice, pairwise
from pathlib import Path
from tempfile import TemporaryDirectory

import psutil

from benchmarks.option_types import positive
from benchmarks.two_machines import servers
from benchmarks.two_machines.requests import Server
from dsd_core.errors import DsdError
from dsd_core.system.open_files import allow_open_files
from dsd_engine.loader.find import find_model
from testbed.emulation.internet import entered

SYSTEM_PROMPT = (
    "You sort the reviews of a shop. Read the review, and answer with exactly one word: positive if the customer is content, "
    "negative if the customer is not, and neutral if the review says both or neither. Judge the product and its delivery "
    "alike. Do not explain your answer, do not repeat the review, and do not address the customer."
)
REVIEW_PARTS = (
    ("The", "My", "This", "Our new", "That"),
    ("kettle", "lamp", "chair", "tent", "printer", "jacket", "radio", "pan", "clock", "drill", "rug", "bicycle"),
    ("arrived late", "works well", "broke at once", "looks fine", "smells odd", "fits exactly", "came early", "is too loud"),
    ("and I love it.", "but I will keep it.", "so it goes back.", "as I expected.", "and nobody answers my letters."),
)
ANSWER_TOKENS = 4
PARTS = 10
"""The CPU time is reported for each of this many parts of a burst, in the order in which requests end."""
SETTLE_SECONDS = 5.0
"""A node writes its prefixes to the disk and trims its heap a few seconds after a request."""
IDLE_CORES = 0.2
"""Idle processes use less than this in all, and nodes that write a burst's prefixes use several times as much."""
MAX_SETTLE_SECONDS = 60


@dataclass(slots=True)
class Burst:
    seconds: float = 0.0
    answered: int = 0
    failures: Counter[str] = field(default_factory=Counter)
    tokens: Counter[str] = field(default_factory=Counter)
    cpu_seconds: list[float] = field(default_factory=list)
    """The server's CPU time at the start, and after each part."""

    @property
    def rate(self) -> float:
        return self.answered / self.seconds

    def __str__(self) -> str:
        tokens = ", ".join(f"{total / max(1, self.answered):.1f} {kind}" for kind, total in self.tokens.items())
        failures = "".join(f"\n  {number} times: {text}" for text, number in self.failures.items())
        return f"{self.rate:.2f} requests/s, {self.failures.total()} failed; tokens per request: {tokens}{failures}"


async def main(arguments: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    add = parser.add_argument
    add("--model", default="dsd-embedded:F16", help="a GGUF file, or the toy model (%(default)s)")
    add("--requests", type=positive, default=1000, metavar="N", help="of a burst (%(default)s)")
    add("--bursts", type=positive, default=1, metavar="N", help="(%(default)s)")
    add("--singles", type=positive, default=20, metavar="N", help="single requests before and after them (%(default)s)")
    add("--cut", type=positive, metavar="N", help="the layers of the first machine; left out, half")
    add("--replicas", action="store_true", help="give DSD's machines all layers each, instead")
    given = parser.parse_args(arguments)
    allow_open_files(4 * given.requests + 1024)
    try:
        layers = find_model(model := given.model).shape.num_layers
        cut = given.cut or layers // 2
        spans = [f"0:{layers}"] * 2 if given.replicas else [f"0:{cut}", f"{cut}:{layers}"]
        with TemporaryDirectory(prefix="dsd-") as folder, servers.machines(Path(folder), None) as pair:
            async with servers.dsd_up(pair, model, spans) as gateway:
                await _measure(gateway, given)
    except (DsdError, OSError) as error:
        sys.exit(f"batch: {error}")


async def _measure(gateway: Server, given: argparse.Namespace) -> None:
    """Print the figures of the bursts, and of single requests before and after them."""
    reviews, resident = _reviews(), list[int]()
    await _burst(gateway, [next(reviews)])
    children, used = partial(psutil.Process().children, recursive=True), dict[psutil.Process, float]()

    def cpu_seconds() -> float:
        for process in children():
            with suppress(psutil.NoSuchProcess):  # A worker may end, and what it has used still counts.
                used[process] = sum(process.cpu_times()[:2])
        return sum(used.values())

    async def single_ms() -> float:
        before = cpu_seconds()
        for review in islice(reviews, given.singles):
            if (single := await _burst(gateway, [review])).failures:
                raise DsdError(f"a single request failed: {next(iter(single.failures))}")
        await _settle(cpu_seconds)
        return float(1000 * (cpu_seconds() - before) / given.singles)

    first = await single_ms()
    for _ in range(given.bursts):
        burst = await _burst(gateway, list(islice(reviews, given.requests)), cpu_seconds)
        await _settle(cpu_seconds)
        resident.append(sum(process.memory_info().rss for process in children()))
        parts = (1000 * (after - before) / _part(given.requests) for before, after in pairwise(burst.cpu_seconds))
        print(f"DSD: {burst}\n  CPU per request in each part, ms: {' '.join(f'{each:.0f}' for each in parts)}")
        print(f"  CPU until the nodes are idle again: {cpu_seconds() - burst.cpu_seconds[-1]:.1f} s")
        print(f"  resident afterwards: {resident[-1] >> 20} MiB, {resident[-1] / resident[0]:.2f} times the first", flush=True)
    last = await single_ms()
    print(f"CPU per single request: {first:.0f} ms before, {last:.0f} ms afterwards, ratio {last / first:.2f}", flush=True)


async def _settle(cpu_seconds: Callable[[], float]) -> None:
    """Wait for the work that the nodes have put off, so that it does not count for the next requests."""
    await asyncio.sleep(SETTLE_SECONDS)
    for _ in range(MAX_SETTLE_SECONDS):
        before = cpu_seconds()
        await asyncio.sleep(1)
        if cpu_seconds() - before < IDLE_CORES:
            return


def _reviews() -> Iterator[str]:
    """Yield the same endless series in every run. No two are equal."""
    chance = random.Random(0)
    for number in count():
        yield f"{' '.join(map(chance.choice, REVIEW_PARTS))} (order {number})"


def _part(requests: int) -> int:
    return max(1, requests // PARTS)


async def _burst(server: Server, reviews: Sequence[str], cpu_seconds: Callable[[], float] = lambda: 0.0) -> Burst:
    burst, began = Burst(cpu_seconds=[cpu_seconds()]), time.perf_counter()

    async def ask(review: str) -> None:
        status, body = await _post(server, review)
        if status == 200:
            usage = json.loads(body)["usage"]
            cached = usage["prompt_tokens_details"]["cached_tokens"]
            burst.tokens.update(cached=cached, prefilled=usage["prompt_tokens"] - cached, generated=usage["completion_tokens"])
            burst.answered += 1
        else:
            burst.failures[f"{status} {body.decode()}"] += 1
        if (burst.answered + burst.failures.total()) % _part(len(reviews)) == 0:
            burst.cpu_seconds.append(cpu_seconds())

    await asyncio.gather(*map(ask, reviews))
    burst.seconds = time.perf_counter() - began
    return burst


async def _post(server: Server, review: str) -> tuple[int, bytes]:
    """Return the status and the body of a chat's response, or status 0 if the connection breaks.

    An HTTP library would take a noticeable share of the machines' cores.
    """
    messages = [{"role": "system", "content": SYSTEM_PROMPT}, {"role": "user", "content": review}]
    body = json.dumps({"messages": messages, "max_tokens": ANSWER_TOKENS, "temperature": 0}).encode()
    head = "POST /v1/chat/completions HTTP/1.1\r\nHost: localhost\r\nContent-Type: application/json\r\nConnection: close\r\n"
    with entered(server.namespace):
        connection = socket.socket()
    connection.setblocking(False)
    loop, response = asyncio.get_running_loop(), b""
    with closing(connection), suppress(ConnectionError, TimeoutError):
        await loop.sock_connect(connection, ("127.0.0.1", server.port))
        await loop.sock_sendall(connection, f"{head}Content-Length: {len(body)}\r\n\r\n".encode() + body)
        while received := await loop.sock_recv(connection, 1 << 16):
            response += received
    return (int(response.split()[1]), response.partition(b"\r\n\r\n")[2]) if response else (0, b"the connection broke")
