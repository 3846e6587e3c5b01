"""`dsd-node health`: query a node's standard gRPC health service over DSD's TLS transport."""

from collections.abc import Sequence

import grpc.aio
from grpc_health.v1 import health_pb2

from dsd_core.errors import Refused, UsageError
from dsd_core.network.joining.first_contact import meet, one_address_each
from dsd_core.network.rpc.stubs import health_stub
from dsd_core.network.seeds import Seeds
from dsd_core.network.status import error_of, unreachable
from dsd_core.network.transport import transport

SECONDS = 5.0
"""The timeout of a health check, in seconds."""


async def require_healthy(peer: str, *, insecure_loopback: bool, join: Sequence[str] = ()) -> None:
    """Check that the node `peer`, an address, CODE@HOST or a token, is serving. Raises NoPeers, Refused or TimedOut if not."""
    seeds = Seeds.parse([peer])
    if not seeds.peers:
        raise UsageError("a join code does not say which node to check", "write CODE@HOST")
    # Use a throwaway identity, so that frequent checks do not use up a real peer's quota.
    swarm = seeds if seeds.anchor else Seeds.parse(join)
    ends = transport(None, insecure_loopback=insecure_loopback, secret=swarm.secret, invitation=swarm.invitation)
    first = seeds.peers[0]
    own = [seed for seed in seeds.peers if seed[1] == first[1]] if first[1] else [first]
    ((address, expected),) = await one_address_each(ends, own)
    met = expected or await meet(ends, address, seeds.code or Seeds.parse(join).code)
    async with ends.channel(address, met) as channel:
        try:
            answer = await health_stub(channel).Check(health_pb2.HealthCheckRequest(), timeout=SECONDS)
        except grpc.aio.AioRpcError as failure:
            raise unreachable(error_of(failure, f"the node at {address}")) from None
    if answer.status != health_pb2.HealthCheckResponse.SERVING:
        raise Refused(f"the node at {address} is not serving: it is draining, unreachable or failing", "see its log")
