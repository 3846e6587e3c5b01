"""Measure a stream's speed while many visitors open the status page of its gateway.

    python -m benchmarks.serving.visitors [--visitors N] [--model NAME] [--tokens N] [--repeats N]

One node with one thread serves the whole model, without speculation. As a stream begins, all visitors fetch the page and
its JSON at the same moment, over loopback. They then ask for the JSON every 5 s, as the page does, and again all at once.
"""

import argparse
import asyncio
import json
import socket
import statistics
import sys
import time
from collections.abc import Sequence

from benchmarks.overhead.gateway import of_http
from dsd_client.emulation.local_swarm import LocalSwarm, spans
from dsd_core.system.open_files import allow_open_files
from dsd_core.system.tasks import in_background
from dsd_engine.loader.find import find_model
from testbed.processes import spawn_async

POLL_SECONDS = 5.0
PROMPT = "The numbers from one to a thousand are: 1, 2, 3, 4, 5, 6, 7,"


async def main(arguments: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--visitors", type=int, default=500)
    parser.add_argument("--model", default="smollm2")
    parser.add_argument("--tokens", type=int, default=200, help="new tokens per stream")
    parser.add_argument("--repeats", type=int, default=5, help="streams with visitors, which alternate with as many without")
    given = parser.parse_args(arguments)
    allow_open_files(2 * given.visitors + 256)
    async with LocalSwarm(given.model, spans(find_model(given.model).shape.num_layers, 1), threads=1) as swarm:
        options = "--join", swarm.addresses[0], "--speculation=off", "--drafter=none", "--temperature=0", "--port=0", "--json"
        command = sys.executable, "-m", "dsd_client", "serve", *options, "--status-page=127.0.0.1:0", "--quiet"
        async with spawn_async(*command, stdout=asyncio.subprocess.PIPE) as gateway:
            assert gateway.stdout is not None
            urls: dict[str, str] = {}
            while not {"ready", "status_page"} <= urls.keys():
                event = json.loads(await gateway.stdout.readline())
                urls[event["event"]] = event.get("url", "")
            ask, port = of_http(urls["ready"]), int(urls["status_page"].rpartition(":")[2])
            await ask(PROMPT, 8)
            alone, visited, load_seconds = [], [], list[float]()
            for _ in range(given.repeats):
                alone.append((await ask(PROMPT, given.tokens)).tokens_per_second)
                loads = asyncio.gather(*(_load_page(port) for _ in range(given.visitors)))
                async with in_background(_poll(port, given.visitors)):
                    visited.append((await ask(PROMPT, given.tokens)).tokens_per_second)
                load_seconds += await loads
    without, beside = statistics.median(alone), statistics.median(visited)
    print(f"a stream's tokens/s: {without:.1f} alone, {beside:.1f} with visitors; ratio {beside / without:.2f}")
    print(f"{len(load_seconds)} page loads: median {statistics.median(load_seconds):.2f} s, slowest {max(load_seconds):.2f} s")


async def _load_page(port: int) -> float:
    """Return the seconds until a visitor has the page and its JSON."""
    started = time.perf_counter()
    await _get(port, "/")
    json.loads(await _get(port, "/status.json"))
    return time.perf_counter() - started


async def _poll(port: int, visitors: int) -> None:
    while True:
        await asyncio.sleep(POLL_SECONDS)
        await asyncio.gather(*(_get(port, "/status.json") for _ in range(visitors)))


async def _get(port: int, path: str) -> bytes:
    """Return a response's body. A bare socket leaves the two cores to the node and the gateway."""
    loop, chunks = asyncio.get_running_loop(), []
    with socket.socket() as connection:
        connection.setblocking(False)
        await loop.sock_connect(connection, ("127.0.0.1", port))
        await loop.sock_sendall(connection, f"GET {path} HTTP/1.1\r\nHost: localhost\r\n\r\n".encode())
        while chunk := await loop.sock_recv(connection, 1 << 16):
            chunks.append(chunk)
    head, _, body = b"".join(chunks).partition(b"\r\n\r\n")
    if not head.startswith(b"HTTP/1.1 200 ") or b"Content-Length: %d\r\n" % len(body) not in head:
        raise RuntimeError(f"a visitor got {head[:40]!r} for {path}")
    return body


if __name__ == "__main__":
    asyncio.run(main())
