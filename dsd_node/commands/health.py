"""`dsd-node health`: query a node's standard gRPC health service over DSD's TLS transport."""

from collections.abc import Sequence

import grpc.aio
from grpc_health.v1 import health_pb2, health_pb2_grpc

from dsd_core.errors import Refused
from dsd_core.network.seeds import Seeds
from dsd_core.network.status import error_of, unreachable
from dsd_core.network.transport import transport

SECONDS = 5.0
"""The timeout of a health check, in seconds."""


async def require_healthy(peer: str, *, insecure_loopback: bool, join: Sequence[str] = ()) -> None:
    """Check that the node `peer`, an address or a join token, is serving. Raises NoPeers, Refused or TimedOut if not."""
    seeds = Seeds.parse([peer])
    address, expected = seeds.peers[0]
    # Use a throwaway identity, so that frequent checks do not use up a real peer's quota.
    ends = transport(None, insecure_loopback=insecure_loopback, secret=seeds.secret or Seeds.parse(join).secret)
    met = expected or await ends.meet(address)
    async with ends.channel(address, met) as channel:
        try:
            answer = await health_pb2_grpc.HealthStub(channel).Check(health_pb2.HealthCheckRequest(), timeout=SECONDS)
        except grpc.aio.AioRpcError as failure:
            raise unreachable(error_of(failure, f"the node at {address}")) from None
    if answer.status != health_pb2.HealthCheckResponse.SERVING:
        raise Refused(f"the node at {address} is not serving: it is draining, unreachable or failing; see its log")
