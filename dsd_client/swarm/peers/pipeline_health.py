"""Whether a swarm can serve, judged by its stages' own health checks.

A request would tell too, but it counts as a use: it wakes an unloaded node, keeps a machine from sleeping, and displaces
a conversation from the KV cache.
"""

import asyncio

from grpc_health.v1 import health_pb2

from dsd_client.swarm.peers.contact import PeerName
from dsd_client.swarm.peers.pipeline_choice import RouteConstraints
from dsd_client.swarm.peers.stage import CALL_SECONDS, Stage
from dsd_client.swarm.peers.swarm import Swarm
from dsd_core.errors import DsdError, Refused
from dsd_core.network.rpc.stubs import health_stub
from dsd_core.network.status import errors_of, unreachable
from dsd_engine.model.shape import ModelShape


async def require_healthy_pipeline(swarm: Swarm, model: ModelShape) -> None:
    """Raise DsdError unless all stages of some pipeline report that they serve. One that reloads after idling counts."""
    failed: dict[PeerName, DsdError] = {}
    while True:
        try:
            stages = await swarm.pipeline(model, RouteConstraints(failed=frozenset(failed)))
        except Refused as refusal:
            if refusal.is_waking:
                return
            raise
        if needed := next((stage for stage in stages if stage.name in failed), None):
            raise failed[needed.name]
        errors = await asyncio.gather(*map(health_error_of, stages))
        if not any(errors):
            return
        failed |= {stage.name: error for stage, error in zip(stages, errors, strict=True) if error}


async def health_error_of(stage: Stage) -> DsdError | None:
    try:
        with stage.channel as channel, errors_of(f"the peer at {stage.address}"):
            answer = await health_stub(channel).Check(health_pb2.HealthCheckRequest(), timeout=CALL_SECONDS)
    except DsdError as error:
        return unreachable(error)
    if answer.status != health_pb2.HealthCheckResponse.SERVING:
        return Refused(f"the node at {stage.address} is not serving: it is draining, unreachable or failing", "see its log")
    return None
