"""A process outlives the closing of its last channel."""

import asyncio
import subprocess
import sys

import grpc.aio
import pytest

from dsd_core.address import Address
from dsd_core.network.identity import Identity
from dsd_core.network.tls.known_peers import KnownPeers
from dsd_core.network.transport import Secure

# It needs a process of its own: any other channel or server would keep gRPC's threads alive.
CLIENT = """
import asyncio, contextlib, sys, grpc
from dsd_core.address import Address
from dsd_core.network.transport import Secure

async def close_during_a_call(transport):
    channels = [transport.channel(Address("127.0.0.1", int(sys.argv[1])), sys.argv[2]) for _ in range(2)]
    calls = [channel.unary_unary("/no/Method")(b"") for channel in channels]
    with contextlib.suppress(grpc.RpcError):
        await calls[0]
    await asyncio.gather(*(channel.close() for channel in channels))

async def main():
    transport = Secure.from_data_dir(None, bytes(16))
    for _ in range(100):
        await close_during_a_call(transport)
    print("closed")

asyncio.run(main())
"""


@pytest.mark.faults("core")
async def test_closing_the_last_channel_of_a_private_swarm_during_a_call_does_not_deadlock():
    transport, server = Secure(Identity.ephemeral(), KnownPeers(None)), grpc.aio.server()
    port = transport.listen(server, Address("127.0.0.1", 0))
    await server.start()
    try:
        command = [sys.executable, "-c", CLIENT, str(port), transport.peer_id]
        assert await asyncio.to_thread(subprocess.check_output, command, text=True, timeout=60) == "closed\n"
    finally:
        await server.stop(None)
