"""Emulated links deliver bytes in order after a delay, or fail as instructed."""

import asyncio
import random
import time
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass

import pytest

from dsd_client.cli.emulation.link import MAX_BUFFERED_BYTES
from dsd_client.cli.emulation.link_process import LinkProcess
from dsd_core.address import Address
from testbed.emulation.faulty_link import FaultyLink
from tests.conftest import eventually, time_limit


@dataclass
class Line:
    """A connection to an echo over a link."""

    link: FaultyLink
    reader: asyncio.StreamReader
    writer: asyncio.StreamWriter

    def say(self, data: bytes) -> None:
        self.writer.write(data)

    async def hear(self, count: int) -> bytes:
        async with time_limit(10):
            return await self.reader.readexactly(count)

    async def is_silent(self) -> bool:
        try:
            async with asyncio.timeout(0.1):
                await self.reader.read(1)
        except TimeoutError:
            return True
        return False


async def echo(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    try:
        while data := await reader.read(1 << 16):
            writer.write(data)
            await writer.drain()
    except ConnectionError:
        pass
    finally:
        writer.close()


async def dial(link: FaultyLink) -> Line:
    return Line(link, *await asyncio.open_connection(link.address.host, link.address.port))


@asynccontextmanager
async def line(delay: float = 0.0) -> AsyncIterator[Line]:
    async with AsyncExitStack() as stack:
        server = await stack.enter_async_context(await asyncio.start_server(echo, "127.0.0.1", 0))
        target = Address(*server.sockets[0].getsockname())
        link = await stack.enter_async_context(FaultyLink(target, delay=delay))
        made = await dial(link)
        yield made
        made.writer.close()


async def test_bytes_arrive_intact_in_order_and_after_the_delay() -> None:
    data = random.Random(1).randbytes(3 << 20)
    async with line(delay=0.05) as made:
        started = time.perf_counter()
        made.say(data)
        assert await made.hear(len(data)) == data
        assert time.perf_counter() - started >= 0.1


async def test_reducing_the_delay_does_not_reorder_bytes() -> None:
    async with line(delay=0.2) as made:
        made.say(b"first")
        await asyncio.sleep(0.02)
        made.link.delay = 0.0
        made.say(b"second")
        assert await made.hear(11) == b"firstsecond"


async def test_eof_is_delivered_after_the_pending_bytes() -> None:
    async with line(delay=0.02) as made:
        made.say(b"last")
        made.writer.write_eof()
        assert await made.reader.read() == b"last"


async def test_a_stall_delays_bytes_and_a_black_hole_drops_them() -> None:
    async with line() as made:
        made.link.stall()
        made.say(b"kept")
        assert await made.is_silent()
        made.link.resume()
        assert await made.hear(4) == b"kept"
        made.link.black_hole()
        made.say(b"lost")
        assert await made.is_silent()
        made.link.resume()
        made.say(b"told")
        assert await made.hear(4) == b"told"


async def test_a_stalled_link_holds_no_more_than_its_bound() -> None:
    def held() -> int:
        return max((end._held_bytes for end in made.link._ends), default=0)

    async with line() as made:
        made.link.stall()
        sent = MAX_BUFFERED_BYTES * 2
        made.say(bytes(sent))
        await eventually(lambda: held() > MAX_BUFFERED_BYTES)
        assert await made.is_silent()
        assert held() < MAX_BUFFERED_BYTES + (1 << 20)
        made.link.resume()
        assert await made.hear(sent) == bytes(sent)


async def test_corruption_flips_a_bit_of_one_chunk() -> None:
    async with line() as made:
        made.link.corrupt()
        made.say(b"abcd")
        assert await made.hear(4) == b"abce"
        made.say(b"abcd")
        assert await made.hear(4) == b"abcd"


async def test_a_reset_breaks_open_connections_and_a_cut_also_refuses_new_ones() -> None:
    async with line() as made:
        made.say(b"up")
        await made.hear(2)
        made.link.reset()
        with pytest.raises(ConnectionResetError):
            await made.hear(1)
        again = await dial(made.link)
        again.say(b"up")
        await again.hear(2)
        again.link.cut()
        with pytest.raises(ConnectionResetError):
            await again.hear(1)
        with pytest.raises(ConnectionRefusedError):
            await dial(made.link)
        await made.link.mend()
        third = await dial(made.link)
        third.say(b"up")
        assert await third.hear(2) == b"up"
        third.writer.close()


async def test_the_connection_is_reset_if_the_target_is_not_listening() -> None:
    listener = await asyncio.start_server(echo, "127.0.0.1", 0)
    target = Address(*listener.sockets[0].getsockname())
    listener.close()
    await listener.wait_closed()
    async with FaultyLink(target) as link:
        made = await dial(link)
        with pytest.raises(ConnectionResetError):
            await made.hear(1)


@pytest.mark.faults("benchmarks")
async def test_links_in_a_separate_process_apply_their_delay() -> None:
    async with LinkProcess(2, delay=0.03) as links:
        target = links.targets[1]
        async with await asyncio.start_server(echo, target.host, target.port):
            reader, writer = await asyncio.open_connection(links.addresses[1].host, links.addresses[1].port)
            started = time.perf_counter()
            writer.write(b"x")
            assert await reader.readexactly(1) == b"x"
            assert time.perf_counter() - started >= 0.06
            writer.close()
        assert links.node_options[1] == ["--listen", str(target), "--announce", str(links.addresses[1])]
