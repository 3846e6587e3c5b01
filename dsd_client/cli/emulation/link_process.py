"""Runs emulated links in a separate process, so that they take no time from the client's event loop, and wait for none.

The child prints the links' ports as JSON. It then applies and echoes one delay per line of stdin, until that ends.
"""

import asyncio
import json
import random
import socket
import sys
from collections.abc import Iterator, Sequence
from contextlib import AsyncExitStack, suppress
from itertools import islice
from typing import Any

from dsd_client.cli.emulation.link import EmulatedLink, precise_loop
from dsd_core.address import Address
from dsd_core.cli.child_process import start_child, stop_child
from dsd_core.errors import DsdError, TimedOut

LOOPBACK = "127.0.0.1"
ANSWER_SECONDS, STOP_SECONDS = 60.0, 5.0
"""The time limits for an answer, of which the first includes the child's imports on a busy machine, and for its exit."""
NODE_PORTS = range(20_000, 32_000)
"""The nodes' ports are below the ephemeral range, so that no outgoing connection takes a port before its node listens on it."""


class LinkProcess:
    """An async context manager for a process that runs `count` emulated links, with a one-way `delay` in seconds."""

    def __init__(self, count: int, *, delay: float = 0.0) -> None:
        self._delay = delay
        self.targets = [Address(LOOPBACK, port) for port in islice(_free_ports(), count)]
        """The nodes' listening addresses, to which the links forward."""
        self.addresses: list[Address] = []
        """The links' listening addresses, which the nodes announce."""

    @property
    def node_options(self) -> list[list[str]]:
        """The command-line options that place each node behind its link."""
        pairs = zip(self.targets, self.addresses, strict=True)
        return [["--listen", str(target), "--announce", str(address)] for target, address in pairs]

    async def __aenter__(self) -> "LinkProcess":
        ports = [str(target.port) for target in self.targets]
        self._process = await start_child(__name__, *ports, stdout=asyncio.subprocess.PIPE)
        try:
            self.addresses = [Address(LOOPBACK, port) for port in await self._read()]
            await self.set_delay(self._delay)
        except BaseException:
            await self.__aexit__()
            raise
        return self

    async def __aexit__(self, *_: object) -> None:
        await stop_child(self._process, STOP_SECONDS)

    async def set_delay(self, seconds: float) -> None:
        """Set the one-way delay of all links, and wait until it applies."""
        assert self._process.stdin is not None
        self._process.stdin.write(f"{seconds}\n".encode())
        await self._read()

    async def _read(self) -> Any:
        assert self._process.stdout is not None
        try:
            async with asyncio.timeout(ANSWER_SECONDS):
                line = await self._process.stdout.readline()
        except TimeoutError:
            raise TimedOut("the emulated links do not answer", "the machine may be overloaded") from None
        if not line:
            raise DsdError("the process of the emulated links has ended", "see its error above")
        return json.loads(line)


def _free_ports() -> Iterator[int]:
    for port in random.sample(NODE_PORTS, len(NODE_PORTS)):
        with suppress(OSError):
            socket.create_server((LOOPBACK, port)).close()
            yield port


async def _serve(ports: Sequence[int]) -> None:
    async with AsyncExitStack() as stack:
        links = [await stack.enter_async_context(EmulatedLink(Address(LOOPBACK, port))) for port in ports]
        print(json.dumps([link.address.port for link in links]), flush=True)
        while line := (await asyncio.to_thread(sys.stdin.readline)).strip():
            for link in links:
                link.delay = float(line)
            print(line, flush=True)


if __name__ == "__main__":
    with asyncio.Runner(loop_factory=precise_loop) as runner:
        runner.run(_serve(list(map(int, sys.argv[1:]))))
