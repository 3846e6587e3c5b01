"""`dsd-node relay`: bootstrap a swarm and relay for its nodes, on one port and without a model."""

import json
import sys
from contextlib import AsyncExitStack

import grpc.aio
from grpc_health.v1 import health_pb2_grpc
from grpc_health.v1._async import HealthServicer

from dsd_core.address import Address
from dsd_core.membership.record import NO_HOLDING, Capacity, Role, State
from dsd_core.network.banned_peers import BannedPeers
from dsd_core.network.channels import SERVER_OPTIONS
from dsd_core.network.transport import Secure
from dsd_core.tasks import first_of
from dsd_core.wire.v1 import peer_pb2_grpc
from dsd_node.directory_lock import DirectoryLock
from dsd_node.limits.quotas import MAX_CALLS, Limits, Quotas
from dsd_node.listening import addresses_of, bind
from dsd_node.membership.own_record import OwnRecord
from dsd_node.membership.peer_service import PeerService
from dsd_node.membership.swarm_membership import SwarmMembership, find_seeds
from dsd_node.metrics import Metrics
from dsd_node.node_config import NodeConfig
from dsd_node.relay.server import Relay
from dsd_node.rpc.interceptor import Admission
from dsd_node.rpc.late_services import NoModel


async def serve_relay(config: NodeConfig) -> None:
    """Run a relay until it is cancelled. Raises DsdError if it cannot start."""
    seeds = find_seeds(config.join, private=config.private, data_dir=config.data_dir)
    transport = Secure.from_data_dir(config.data_dir, seeds.secret)
    membership = SwarmMembership(transport, seeds, config.data_dir, config.round_seconds)
    quotas = Quotas(Limits(calls=max(MAX_CALLS, 2 * (config.relay.nodes or 0))))
    metrics = Metrics()
    metrics.watch(quotas, lambda: [signed.record for signed in membership.gossiper.records])
    admission = Admission(transport, quotas, BannedPeers(config.data_dir), metrics)
    relay = Relay(transport, seeds.swarm or b"", config.relay, metrics)

    async with AsyncExitStack() as cleanup:
        server = grpc.aio.server(options=SERVER_OPTIONS, interceptors=[admission], handlers=[NoModel()])
        peer_pb2_grpc.add_PeerServiceServicer_to_server(PeerService(membership.gossiper), server)
        health_pb2_grpc.add_HealthServicer_to_server(HealthServicer(), server)
        relay.add_to(server)
        internal = Address("127.0.0.1", bind(server, transport, Address("127.0.0.1", 0)))
        await server.start()
        cleanup.push_async_callback(server.stop, None)
        await cleanup.enter_async_context(relay.in_front_of(internal, config.listen))
        cleanup.enter_context(DirectoryLock(config.data_dir)).take()
        if config.metrics:
            await cleanup.enter_async_context(metrics.served(config.metrics))

        addresses = addresses_of(config, relay.port)
        address = addresses[0]
        relay.public_port = address.port
        membership.gossiper.announce(lambda: OwnRecord(addresses, Role.RELAY, State.SERVING, NO_HOLDING, Capacity(0, 0)))
        token = membership.token(address).encode()
        if config.json:
            ready = {"event": "ready", "address": str(address), "peer_id": transport.peer_id, "join": token}
            print(json.dumps(ready), flush=True)
        else:
            print(f"ready: relaying on {address}\njoin with --join {token}", file=sys.stderr, flush=True)
        await first_of(membership.run(address, on_lan=False), admission.watch_bans())
