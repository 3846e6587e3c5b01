"""Asks a stage what its backend has measured. A stage that cannot tell, such as one of an earlier release, reports nothing."""

from dsd_client.peers.stage import CALL_SECONDS, Stage
from dsd_core.errors import DsdError
from dsd_core.network.rpc.stubs import stage_stub
from dsd_core.network.status import errors_of
from dsd_core.wire.profile import GraphCounts, PlainTimes, profile_from_wire
from dsd_core.wire.v1 import stage_pb2

COUNT_SECONDS = 2.0
"""The timeout for the counts. They are read around every completion, so a stalled stage must cost the run little."""


async def graph_counts(stage: Stage) -> GraphCounts:
    return (await _profile(stage, stage_pb2.ProfileRequest(), COUNT_SECONDS))[0]


async def plain_times(stage: Stage) -> PlainTimes | None:
    return (await _profile(stage, stage_pb2.ProfileRequest(times_plain_passes=True), 2 * CALL_SECONDS))[1]


async def _profile(stage: Stage, request: stage_pb2.ProfileRequest, seconds: float) -> tuple[GraphCounts, PlainTimes | None]:
    try:
        with stage.channel as used, errors_of("the stage"):
            return profile_from_wire(await stage_stub(used).Profile(request, timeout=seconds))
    except DsdError:
        return GraphCounts(), None
