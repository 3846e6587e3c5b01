"""Embed short passages through the gateway and through llama-server, with the same weights and threads.

    python -m benchmarks embeddings --llama-server PROGRAM

The servers take turns, and each rate is the median of its repeats. llama-server has 4 slots by default.
Then the gateway alone gets a burst that is `--growth` times as large.
"""

import argparse
import asyncio
import os
import socket
import statistics
import subprocess
import tempfile
import time
from collections.abc import AsyncIterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from pathlib import Path
from random import Random

import httpx
import numpy as np
import psutil
from numpy.typing import NDArray
from rich.console import Console
from rich.table import Table

from benchmarks.embeddings.gateway import gateway
from dsd_engine.llama_cpp.embeddings.source import ModelSource, provide
from dsd_engine.loader.embedding_catalogue import DEFAULT_EMBEDDER
from dsd_engine.model.cpu_cores import THREADS_VARIABLE, default_threads
from testbed.burst import post_at_once
from testbed.processes import require_running, spawn_async
from testbed.reference.portable_file import write_portable

WORDS = """the a of and in on with from ship harbour sailor storm lighthouse tide cargo island captain chart anchor morning
carries waits repairs crosses measures reaches quickly northern wooden heavy seventeen navigation provisions"""
PASSAGE_WORDS = (12, 36)
AT_ONCE = 0
"""This request size means that each passage has its own request, and that all are sent at once."""
START_SECONDS = 60


async def main(arguments: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--llama-server", default="llama-server", metavar="PROGRAM")
    parser.add_argument("--passages", type=int, default=1000, metavar="N")
    parser.add_argument("--per-request", type=int, nargs="*", default=[100, 1], metavar="N", help="passages in one request")
    parser.add_argument("--growth", type=int, default=10, metavar="FACTOR", help="0 leaves the larger burst out")
    parser.add_argument("--slots", type=int, nargs="*", default=[4, 16], metavar="N", help="of each llama-server")
    parser.add_argument("--threads", type=int, default=default_threads(), metavar="N")
    parser.add_argument("--repeats", type=int, default=3, metavar="N")
    options = parser.parse_args(arguments)
    random, words = Random(0), WORDS.split()
    passages = [" ".join(random.choices(words, k=random.randint(*PASSAGE_WORDS))) + "." for _ in range(options.passages)]
    table = Table("passages per request, server", "passages/s", "gateway / this", "smallest cosine to the gateway's")
    servers = _servers(options.llama_server, options.threads, options.slots)
    async with servers as urls, httpx.AsyncClient(timeout=600) as http:
        for url in urls.values():
            await _embed(http, url, passages[:16], 16)  # loads the model
        for size in (*options.per_request, AT_ONCE):
            rates, vectors = {name: list[float]() for name in urls}, {}
            for _ in range(options.repeats):
                for name, url in urls.items():
                    started = time.perf_counter()
                    vectors[name] = await _embed(http, url, passages, size)
                    rates[name].append(len(passages) / (time.perf_counter() - started))
            for name in urls:
                rate, cosine = statistics.median(rates[name]), (vectors[name] * vectors["gateway"]).sum(axis=1).min()
                ratio = statistics.median(rates["gateway"]) / rate
                table.add_row(f"{size or '1 (all at once)'}, {name}", f"{rate:.0f}", f"{ratio:.2f}", f"{cosine:.5f}")
        Console(width=120).print(table)
        if options.growth:
            seconds, nbytes = await _burst(http, urls["gateway"], passages * options.growth)
            ratio = seconds * statistics.median(rates["gateway"]) / len(passages)
            print(f"{len(passages) * options.growth} at once: {ratio:.1f} times as long, {nbytes / 2**20:.0f} MiB more memory")


async def _burst(http: httpx.AsyncClient, url: str, passages: Sequence[str]) -> tuple[float, int]:
    """Return a burst's seconds, and the bytes by which the servers' resident memory grew at most."""
    processes, resident = psutil.Process().children(recursive=True), []
    started, burst = time.perf_counter(), asyncio.create_task(_embed(http, url, passages, AT_ONCE))
    while not burst.done():
        resident.append(sum(process.memory_info().rss for process in processes))
        await asyncio.wait([burst], timeout=0.5)
    burst.result()
    return time.perf_counter() - started, max(resident) - resident[0]


async def _embed(http: httpx.AsyncClient, url: str, passages: Sequence[str], size: int) -> NDArray[np.float64]:
    if size == AT_ONCE:
        responses = await post_at_once(f"{url}/v1/embeddings", ({"input": [passage]} for passage in passages))
        return np.array([response["data"][0]["embedding"] for response in responses])
    vectors = []
    for start in range(0, len(passages), size):
        response = await http.post(f"{url}/v1/embeddings", json={"input": passages[start : start + size]})
        vectors += [each["embedding"] for each in response.raise_for_status().json()["data"]]
    return np.array(vectors)


@asynccontextmanager
async def _servers(program: str, threads: int, slots: Sequence[int]) -> AsyncIterator[dict[str, str]]:
    """Yield the URL of each server by its name. The gateway needs no swarm, and waits for one."""
    os.environ[THREADS_VARIABLE] = str(threads)
    async with AsyncExitStack() as stack:
        path = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="dsd-")), "model.gguf")
        converted = provide(ModelSource(DEFAULT_EMBEDDER, may_download=True), lambda loaded, total: None)
        write_portable(converted.path, path)
        command = [program, "--model", str(path), "--embeddings", "--threads", str(threads), "--log-disable"]
        absent = stack.enter_context(socket.socket())
        absent.bind(("127.0.0.1", 0))
        waiting = gateway([f"127.0.0.1:{absent.getsockname()[1]}"], "--wait", f"--data-dir={path.parent}")
        urls = {"gateway": await stack.enter_async_context(waiting)}
        for count in slots:
            sizes = ["--parallel", str(count), "--ctx-size", str(count * converted.shape.context_length)]
            urls[f"llama-server, {count} slots"], _ = await stack.enter_async_context(llama_server([*command, *sizes]))
        yield urls


@asynccontextmanager
async def llama_server(command: Sequence[str]) -> AsyncIterator[tuple[str, int]]:
    """Start llama-server on a free port, and yield its URL and its process id."""
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    url = f"http://127.0.0.1:{port}"
    async with spawn_async(*command, "--port", str(port), stdout=subprocess.DEVNULL) as process:
        async with asyncio.timeout(START_SECONDS), httpx.AsyncClient() as http:
            while not await _is_healthy(http, url):
                require_running(command[0], process)
                await asyncio.sleep(0.1)
        yield url, process.pid


async def _is_healthy(http: httpx.AsyncClient, url: str) -> bool:
    with suppress(httpx.TransportError):
        return (await http.get(f"{url}/health")).is_success
    return False


if __name__ == "__main__":
    asyncio.run(main())
