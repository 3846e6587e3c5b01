"""Measure the accuracy of the emulated links' delays.

    python -m benchmarks links
"""

import argparse
import asyncio
import statistics
import time
from collections.abc import Sequence
from contextlib import suppress

from rich.console import Console
from rich.table import Table

from benchmarks.emulation.link_process import LinkProcess
from dsd_core.address import Address


async def main(arguments: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=200, help="round trips per delay")
    given = parser.parse_args(arguments)
    table = Table("delay ms", "excess p50, ms", "p95", title=f"One way over a link, {given.rounds} rounds of 512 bytes")
    async with LinkProcess(1) as links:
        target = links.targets[0]
        async with await asyncio.start_server(_echo, target.host, target.port):
            for delay in (0.0, 2.0, 10.0, 50.0):
                await links.set_delay(delay / 1e3)
                over = await _over(links.addresses[0], given.rounds, delay)
                table.add_row(f"{delay:g}", f"{statistics.median(over):.2f}", f"{statistics.quantiles(over, n=20)[18]:.2f}")
    Console().print(table)


async def _echo(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    with suppress(ConnectionResetError):  # the client disconnects when it is done
        while data := await reader.read(1 << 16):
            writer.write(data)
    writer.close()


async def _over(address: Address, rounds: int, delay: float) -> list[float]:
    """Return each round's one-way time in excess of `delay`, in ms."""
    reader, writer = await asyncio.open_connection(address.host, address.port)
    over = []
    for _ in range(rounds):
        started = time.perf_counter()
        writer.write(bytes(512))
        await reader.readexactly(512)
        over.append((time.perf_counter() - started) * 1e3 / 2 - delay)
    writer.close()
    await writer.wait_closed()
    return over


if __name__ == "__main__":
    asyncio.run(main())
