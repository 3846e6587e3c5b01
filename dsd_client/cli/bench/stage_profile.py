"""Asks a stage what its backend has measured. A stage that cannot tell reports nothing."""

from dsd_client.swarm.peers.stage import CALL_SECONDS, Stage
from dsd_core.errors import DsdError
from dsd_core.network.rpc.stubs import stage_stub
from dsd_core.network.status import errors_of
from dsd_core.wire.profile import ExpertCacheStats, GraphCounts, PlainTimes, expert_cache_from_wire, profile_from_wire
from dsd_core.wire.v1 import stage_pb2

COUNT_SECONDS = 2.0
"""The timeout for the counts. They are read around every completion, so a stalled stage must cost the run little."""


async def graph_counts(stage: Stage) -> GraphCounts:
    return profile_from_wire(await _profile(stage, stage_pb2.ProfileRequest(), COUNT_SECONDS))[0]


async def plain_times(stage: Stage) -> PlainTimes | None:
    return profile_from_wire(await _profile(stage, stage_pb2.ProfileRequest(times_plain_passes=True), 2 * CALL_SECONDS))[1]


async def expert_cache_stats(stage: Stage) -> ExpertCacheStats | None:
    return expert_cache_from_wire(await _profile(stage, stage_pb2.ProfileRequest(counts_expert_cache=True), CALL_SECONDS))


async def _profile(stage: Stage, request: stage_pb2.ProfileRequest, seconds: float) -> stage_pb2.ProfileResponse:
    try:
        with stage.channel as used, errors_of("the stage"):
            return await stage_stub(used).Profile(request, timeout=seconds)
    except DsdError:
        return stage_pb2.ProfileResponse()
