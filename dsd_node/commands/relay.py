"""`dsd-node relay`: bootstrap a swarm and relay for its nodes, on one port and without a model."""

import asyncio
import sys
from contextlib import AsyncExitStack

import grpc.aio
from grpc_health.v1 import health_pb2_grpc
from grpc_health.v1._async import HealthServicer

from dsd_core.address import Address
from dsd_core.errors import NoPeers, OutOfCapacity
from dsd_core.membership.record import MachineInfo, Reachability
from dsd_core.network.access.control import AccessControl
from dsd_core.network.banned_peers import BannedPeers
from dsd_core.network.channels import SERVER_OPTIONS
from dsd_core.network.seeds import Seeds
from dsd_core.network.tls.known_peers import KnownPeers
from dsd_core.network.transport import Secure
from dsd_core.wire.records import MAX_ADDRESSES
from dsd_core.wire.v1 import peer_pb2_grpc
from dsd_node.directory_lock import DirectoryLock
from dsd_node.limits.quotas import MAX_CALLS, Limits, Quotas
from dsd_node.listening import addresses_of, bind, wait_for_addresses
from dsd_node.membership.endpoints import Endpoints
from dsd_node.membership.own_admission import while_admitted
from dsd_node.membership.own_record import relay_record
from dsd_node.membership.peer_service import PeerService
from dsd_node.membership.swarm_membership import SwarmMembership, find_seeds
from dsd_node.metrics import Metrics
from dsd_node.node_config import NodeConfig
from dsd_node.node_status import NodeStatus
from dsd_node.reachability.dial_back import DialBackClient
from dsd_node.reachability.hosts import resolve
from dsd_node.ready_message import print_relay_ready
from dsd_node.relay.server import Relay
from dsd_node.rpc.interceptor import Admission
from dsd_node.rpc.late_services import NoModel


def invited_address(seeds: Seeds) -> Address | None:
    """Return the address that `invite --relay` has put into a relay's invitation, or None for other seeds."""
    key = seeds.invitation.grant.key if seeds.invitation else None
    return next((address for address, peer in seeds.peers if key and peer == key), None)


async def serve_relay(config: NodeConfig) -> None:
    """Run a relay until it is cancelled. Raises DsdError if it cannot start."""
    seeds = find_seeds(config.join, private=config.private, data_dir=config.data_dir)
    own_invitation = seeds.invitation if invited_address(seeds) else None
    if own_invitation:
        access = AccessControl(own_invitation.grant.key, seeds.secret, own_invitation, config.data_dir)
        transport = Secure(own_invitation.identity, KnownPeers(config.data_dir), access=access)
    else:
        transport = Secure.from_data_dir(config.data_dir, seeds.secret, seeds.invitation)
    membership = SwarmMembership(transport, seeds, config.data_dir, config.round_seconds)
    membership.gossiper.describe(MachineInfo(own_invitation.grant.name if own_invitation else ""))
    quotas = Quotas(Limits(calls=max(MAX_CALLS, 2 * (config.relay.nodes or 0))))
    metrics = Metrics()
    metrics.watch(quotas, lambda: [signed.record for signed in membership.gossiper.records])
    admission = Admission(transport, quotas, BannedPeers(config.data_dir), metrics)
    relay = Relay(transport, seeds.swarm or b"", config.relay, metrics)
    membership.gossiper.links.saturation = relay.saturation
    status = NodeStatus(config)

    async with while_admitted(transport.access, status, config.round_seconds), AsyncExitStack() as cleanup:
        await wait_for_addresses(config, status)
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
        relay.public_port = addresses[0].port
        membership.gossiper.announce(lambda: relay_record(addresses))
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(membership.run(addresses[0], on_lan=False))
            tasks.create_task(admission.watch_bans())
            endpoints = await status.retry(lambda: _test_reachability(config, transport, addresses))
            membership.advertise(endpoints)
            if own_invitation and not config.json:  # Its join token would give its key away.
                await _report_first_member(config, membership, addresses[0])
            else:
                print_relay_ready(config, endpoints, transport.peer_id, membership.token(endpoints.addresses[0]))


async def _report_first_member(config: NodeConfig, membership: SwarmMembership, address: Address) -> None:
    """Say when a member has got through, since a relay that is the only way in has nobody to test its port."""
    advice = f"if no member connects within a minute, open TCP port {address.port} in the firewall"
    print(f"ready: relaying on {address}; {advice}", file=sys.stderr, flush=True)
    while not (records := membership.peer_records()):  # noqa: ASYNC110 - the records have no event
        await asyncio.sleep(config.round_seconds)
    print(f"connected: {records[0].machine.name or records[0].addresses[0]}", file=sys.stderr, flush=True)


async def _test_reachability(config: NodeConfig, transport: Secure, addresses: tuple[Address, ...]) -> Endpoints:
    """Ask the peers of `--join` to dial back. Raises NoPeers if they cannot.

    Other members are never asked: a relay has no fallback, so a stranger's lie would cut off all nodes behind it.
    """
    port, untested = addresses[0].port, Endpoints(Reachability.UNTESTED, addresses)
    others = [seed for seed in Seeds.parse(config.join).peers if seed[1] != transport.peer_id]
    try:
        report = await DialBackClient(transport, lambda: others).test(port)
    except OutOfCapacity:
        return untested
    if report is None or (config.announce and report.host not in await resolve(config.announce)):
        return untested  # Peers dial only the source of our calls.
    seen = Address(report.host, port)
    if not report.reached:
        raise NoPeers(f"this relay is unreachable: peers cannot dial {seen}", "open that TCP port in the firewall")
    if not config.announce:
        addresses = tuple(dict.fromkeys((seen, *addresses)))[:MAX_ADDRESSES]
    return Endpoints(Reachability.DIRECT, addresses)
