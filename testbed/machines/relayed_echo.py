"""A gRPC server that echoes, both directly and through a relay."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import grpc.aio

from dsd_core.address import Address
from dsd_core.membership.ids import PeerId
from dsd_core.membership.record import NO_HOLDING, Capacity, PeerRecord, Reachability, Role, State
from dsd_core.network.channels import RELAYED_SERVER_OPTIONS
from dsd_core.network.transport import Secure
from dsd_core.release import PROTOCOL_VERSION
from dsd_core.system.tasks import cancel_all
from dsd_node.relay.client import RelayClient

ANY_PORT = Address("127.0.0.1", 0)
ECHO = "/Bench/Echo"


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
