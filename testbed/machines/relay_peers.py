"""The processes of the relay benchmark. Each prints a line of JSON when it is ready, and runs until it is killed."""

import asyncio
import json
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, closing, suppress
from typing import Any

import grpc.aio

from dsd_core.address import Address
from dsd_core.cli import command
from dsd_core.membership.ids import PeerId, parse_peer_id
from dsd_core.membership.record import NO_HOLDING, Capacity, PeerRecord, Reachability, Role, State
from dsd_core.network.channels import RELAYED_SERVER_OPTIONS
from dsd_core.network.transport import Secure
from dsd_core.release import PROTOCOL_VERSION
from dsd_core.system.tasks import cancel_all
from dsd_node.commands.relay import serve_relay
from dsd_node.metrics import Metrics
from dsd_node.node_config import NodeConfig
from dsd_node.relay.client import RelayClient
from dsd_node.relay.limits import RelayConfig
from dsd_node.relay.server import Relay

ANY_PORT = Address("127.0.0.1", 0)
ECHO = "/Bench/Echo"
UNLIMITED = RelayConfig(nodes=256, megabits=1e6, nodes_per_host=256, connections_per_pair=1024)
"""The limits are lifted because all peers share one loopback address. They are still checked."""
COPY_BYTES = 256 << 10


@asynccontextmanager
async def relayed_echo(transport: Secure, relay: Address, relay_id: PeerId) -> AsyncIterator[Address]:
    """Serve an echo call, also through `relay`, and yield the direct address."""

    async def echo(request: bytes, context: Any) -> bytes:
        return request

    handler = grpc.method_handlers_generic_handler("Bench", {"Echo": grpc.unary_unary_rpc_method_handler(echo)})
    server = grpc.aio.server(options=RELAYED_SERVER_OPTIONS, handlers=[handler])
    local = Address(ANY_PORT.host, transport.listen(server, ANY_PORT))
    await server.start()
    offer = Role.RELAY, State.SERVING, NO_HOLDING, Capacity(0, 0)
    record = PeerRecord(relay_id, b"", 1, 60, PROTOCOL_VERSION, (relay,), *offer, reachability=Reachability.DIRECT)
    registered = asyncio.Event()
    registering = asyncio.create_task(RelayClient(transport, b"", local, lambda: [record], registered.set).run())
    try:
        await asyncio.wait_for(registered.wait(), 30)
        yield local
    finally:
        await cancel_all([registering])
        await server.stop(None)


async def node(relay: str, relay_id: str) -> None:
    """Echo directly, through the relay, and on a port that it shares with a relay of its own."""
    transport = Secure.from_data_dir(None)
    own = Relay(transport, b"", UNLIMITED, Metrics())
    echo = relayed_echo(transport, Address.parse(relay), parse_peer_id(relay_id))
    async with echo as local, own.in_front_of(local, ANY_PORT):
        await _stay_ready(address=str(local), shared=f"{local.host}:{own.port}", peer_id=transport.peer_id)


async def plain_copy(target: str) -> None:
    """Copy each connection's bytes to `target` with asyncio's streams."""
    address = Address.parse(target)

    async def copy(reader: asyncio.StreamReader, back: asyncio.StreamWriter) -> None:
        _, writer = await asyncio.open_connection(address.host, address.port)
        with closing(back), closing(writer), suppress(ConnectionError):
            while data := await reader.read(COPY_BYTES):
                writer.write(data)
                await writer.drain()

    server = await asyncio.start_server(copy, ANY_PORT.host, 0, limit=COPY_BYTES)
    await _stay_ready(address=f"{ANY_PORT.host}:{server.sockets[0].getsockname()[1]}")


async def relay() -> None:
    await serve_relay(NodeConfig(None, None, ANY_PORT, json=True, relay=UNLIMITED))


async def _stay_ready(**fields: str) -> None:
    print(json.dumps(fields), flush=True)
    await asyncio.Event().wait()


if __name__ == "__main__":
    command.run(globals()[sys.argv[1]](*sys.argv[2:]))
