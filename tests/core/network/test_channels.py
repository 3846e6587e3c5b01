"""Waiting for a channel to connect, so that round-trip times exclude the handshake, and the traffic of idle channels."""

import asyncio
import socket

import grpc.aio
import pytest

from dsd_client.cli.emulation.link import Way
from dsd_core.address import Address
from dsd_core.network.channels import CLIENT_OPTIONS, GOSSIP_OPTIONS, SERVER_OPTIONS, settled
from testbed.emulation.faulty_link import FaultyLink
from tests.conftest import time_limit
from tests.ports import free_port


async def settled_state(address: str, bound: float) -> grpc.ChannelConnectivity:
    async with grpc.aio.insecure_channel(address, options=CLIENT_OPTIONS) as channel:
        await settled(channel, bound)
        return channel.get_state()


async def test_a_channel_to_a_listening_server_settles_as_ready() -> None:
    server = grpc.aio.server()
    port = server.add_insecure_port("127.0.0.1:0")
    await server.start()
    try:
        state = await settled_state(f"127.0.0.1:{port}", 10)
    finally:
        await server.stop(None)
    assert state is grpc.ChannelConnectivity.READY


async def test_a_channel_to_a_closed_port_fails_quickly() -> None:
    async with time_limit(5):
        state = await settled_state(f"127.0.0.1:{free_port()}", 600)
    assert state is grpc.ChannelConnectivity.TRANSIENT_FAILURE


@pytest.mark.parametrize("bound", [0.0, 0.1])
async def test_waiting_for_a_silent_peer_is_bounded(bound: float) -> None:
    with socket.create_server(("127.0.0.1", 0)) as listener:  # the system accepts, and nobody reads
        async with time_limit(2):  # After four seconds, gRPC itself gives up.
            state = await settled_state(f"127.0.0.1:{listener.getsockname()[1]}", bound)
    assert state is not grpc.ChannelConnectivity.READY


class CountingLink(FaultyLink):
    passed = 0

    def on_the_way(self, data: bytes, way: Way) -> bytes:
        self.passed += len(data)
        return super().on_the_way(data, way)


@pytest.mark.faults("core")
async def test_idle_stage_channels_send_keepalives_and_gossip_channels_do_not() -> None:
    server = grpc.aio.server(options=SERVER_OPTIONS)
    there = Address("127.0.0.1", server.add_insecure_port("127.0.0.1:0"))
    await server.start()

    async def bytes_while_idle(options: list[tuple[str, int]]) -> int:
        async with CountingLink(there) as link, grpc.aio.insecure_channel(str(link.address), options=options) as channel:
            await settled(channel, 10)
            await asyncio.sleep(0.5)
            before = link.passed
            await asyncio.sleep(2.5)
            return link.passed - before

    try:
        watched, gossiping = await asyncio.gather(bytes_while_idle(CLIENT_OPTIONS), bytes_while_idle(GOSSIP_OPTIONS))
    finally:
        await server.stop(None)
    assert watched > 0
    assert gossiping == 0
