"""Find out, for `dsd-node doctor`, how peers would reach this node."""

from dsd_core.address import Address
from dsd_core.errors import NoPeers
from dsd_core.network.rpc.stubs import peer_stub
from dsd_core.network.seeds import Seeds
from dsd_core.network.status import errors_of
from dsd_core.network.transport import Secure
from dsd_core.system.tasks import TaskSet, cancel_all
from dsd_core.wire.records import record_from_wire
from dsd_core.wire.v1 import peer_pb2
from dsd_node.membership.endpoints import Endpoints
from dsd_node.membership.swarm_membership import SwarmMembership
from dsd_node.node_config import NodeConfig
from dsd_node.reachability.monitor import ReachabilityMonitor

CALL_SECONDS = 5.0


async def try_paths(config: NodeConfig, transport: Secure, seeds: Seeds, port: int) -> tuple[Endpoints, str]:
    """Make the server on `port` reachable as `start` would, without joining the swarm, and undo it.

    Return the endpoints and, if they are relayed, the reason. Raises NoPeers if no path works.
    """
    membership = SwarmMembership(transport, seeds, None, config.round_seconds)
    monitor = ReachabilityMonitor(config, transport, membership, port)
    tasks = TaskSet()
    tasks.start(membership.run(monitor.endpoints.addresses[0], on_lan=False))
    tasks.start(monitor.run())
    try:
        endpoints = await monitor.require_reachable()
        return endpoints, monitor.obstacle if endpoints.relays else ""
    finally:
        await cancel_all(tasks)


async def ask_running_node(transport: Secure, local: Address) -> Endpoints:
    """Return the endpoints of our running node. A trial with the same key would take over its mappings and relays."""
    async with transport.channel(local, transport.peer_id) as channel:
        with errors_of("your node"):
            listed = await peer_stub(channel).ListPeers(peer_pb2.ListPeersRequest(), timeout=CALL_SECONDS)
    for signed in listed.records:
        record = record_from_wire(peer_pb2.PeerRecord.FromString(signed.record))
        if record.peer == transport.peer_id:
            return Endpoints(record.reachability, record.addresses, record.relays)
    raise NoPeers("your node has not joined the swarm yet", "see its log")
