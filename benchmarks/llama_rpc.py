"""The servers and options of llama.cpp's RPC backend, which is the baseline. It needs a build with `-DGGML_RPC=ON`."""

import asyncio
import os
import socket
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager
from pathlib import Path

from dsd_client.cli.emulation.local_swarm import spans
from dsd_core.address import Address
from dsd_core.errors import UsageError
from testbed.processes import KILL, require_running, spawn_async

SERVER = "ggml-rpc-server"
START_SECONDS = 30.0
POLL_SECONDS = 0.05
OPENMP = {"GOMP_SPINCOUNT": "100000"}
"""The OpenMP setting of DSD's workers.

By default an idle server's threads would spin on the cores that the next server needs.
"""
REJECTION_SAMPLING = "--spec-draft-sampling", "probabilistic"
"""This option gets more drafts accepted above temperature 0 than the default, which drafts greedily."""


@asynccontextmanager
async def rpc_server(
    programs: Path,
    address: Address,
    threads: int = 1,
    launcher: Sequence[str] = (),
    new_socket: Callable[[], socket.socket] = socket.socket,
) -> AsyncIterator[None]:
    """Run a server during the block. If `launcher` runs it on another host, `new_socket` must make sockets that reach it."""
    async with spawn_async(
        *launcher, _program(programs, SERVER), "--host", address.host, "--port", str(address.port), "--threads", str(threads),
        env=OPENMP | os.environ, stdout=asyncio.subprocess.DEVNULL, stderr=asyncio.subprocess.DEVNULL, stop=KILL,
    ) as process:  # fmt: skip
        async with asyncio.timeout(START_SECONDS):
            while True:
                require_running(SERVER, process)
                with new_socket() as probe:
                    if not probe.connect_ex((address.host, address.port)):
                        break
                await asyncio.sleep(POLL_SECONDS)
        yield


def rpc_option(servers: Sequence[Address]) -> list[str]:
    """Return the option that names RPC's servers. Their devices come before the client's own."""
    return ["--rpc", ",".join(map(str, servers))] if servers else []


def tensor_split(layers: int, nodes: int) -> str:
    """Return the shares that put llama.cpp's cuts where DSD's are. It counts the LM head as a layer."""
    shares: list[float] = [len(range(*map(int, span.split(":")))) for span in spans(layers, nodes)]
    shares[0] -= 0.5  # A cut between two layers is safe from rounding.
    shares[-1] += 1.5
    return ",".join(map(str, shares))


def _program(programs: Path, name: str) -> Path:
    if not (programs / name).exists():
        raise UsageError(f"{programs} has no {name}; build llama.cpp with -DGGML_RPC=ON")
    return programs / name
