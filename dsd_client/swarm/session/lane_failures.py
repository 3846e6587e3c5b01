"""Narrows a lane's failure down to a stage or a hop. What a stage says of its neighbour counts against their hop alone."""

import asyncio
from collections.abc import Sequence

from dsd_client.swarm.failover.health import FailureKind, LaneFailed
from dsd_client.swarm.peers.pipeline_choice import LATENCY_NOISE_SECONDS, is_loading
from dsd_client.swarm.peers.pipeline_health import health_error_of
from dsd_client.swarm.peers.stage import Stage, names_of
from dsd_client.swarm.session.lane_link import LaneLink
from dsd_client.swarm.session.waiting import RequestWait
from dsd_core.errors import DsdError, ErrorText, NoPeers, OutOfCapacity, PeerLost, TimedOut
from dsd_core.network.status import unreached_address


def failure_of(wait: RequestWait, stages: Sequence[Stage], error: DsdError, link: LaneLink | None) -> LaneFailed:
    """Describe a lane that is lost, or has failed to open. It has no `link` if it failed in a queue."""
    refusals, suspects, address = link.refusals if link else {}, stages, unreached_address(error)
    addresses = [{str(stage.address), *map(str, stage.other_addresses)} for stage in stages]
    unreached = next((index for index, each in enumerate(addresses) if address in each), 0)
    if loading := [at for at, refusal in refusals.items() if is_loading(refusal)]:
        suspects, error = stages[loading[0] : loading[0] + 1], refusals[loading[0]]
    elif unreached and unreached not in refusals:
        suspects = stages[unreached - 1 : unreached + 1]
        error = type(error)(ErrorText.of(error).after(f"on the link from {' to '.join(map(wait.describe, suspects))}"))
    elif refusals and isinstance(error, OutOfCapacity):
        suspects = [stages[min(refusals)]]
    elif refusals:  # A stage also refuses if it cannot reach the next one, or takes no frames from the one before it.
        at = min(refusals)
        suspects = stages[at if is_silence(refusals[at]) else max(at - 1, 0) : at + 2]
    is_blocked = isinstance(error, TimedOut) or address or not ((link and link.is_open) or is_loading(error))
    failure = FailureKind.WRONG if not is_silence(error) else FailureKind.BLOCKED if is_blocked else FailureKind.BROKEN
    lane, chosen_at = link.lane if link else 0, max(stage.described_at for stage in stages)
    return LaneFailed(
        wait.witness, lane, names_of(stages), names_of(suspects), failure, error, chosen_at,
        was_open=bool(link and link.is_open), wake_seconds=max(stage.wake_seconds for stage in stages),
    )  # fmt: skip


async def stall_of(wait: RequestWait, link: LaneLink) -> LaneFailed:
    """Describe a lane that is overdue, after asking its stages. A silent one must not delay the failover."""
    stuck = await link.stuck_stage(2 * max(stage.round_trip for stage in link.stages) + LATENCY_NOISE_SECONDS)
    cause = f"no frame gets through {' and '.join(map(wait.describe, link.stages))}"
    error = TimedOut(f"{wait.describe(stuck)} answers calls but does not compute" if stuck else cause, "a stage may be frozen")
    failed = failure_of(wait, link.stages, error, link)
    return failed._replace(suspects=(stuck.name,), is_admitted=True) if stuck else failed


async def hang_of(wait: RequestWait, stages: Sequence[Stage]) -> LaneFailed | None:
    """Describe the stage that fails its health check, if any. A queue also stands still behind a healthy but idle session."""
    for stage, error in zip(stages, await asyncio.gather(*map(health_error_of, stages)), strict=True):
        if error:
            error = TimedOut(f"{wait.describe(stage)} answers calls but does not compute", "a stage may be frozen")
            return failure_of(wait, stages, error, None)._replace(suspects=(stage.name,), is_admitted=True)
    return None


def is_silence(error: DsdError) -> bool:
    """Return whether `error` may only mean that a stage is away for a while."""
    return isinstance(error, PeerLost | NoPeers | TimedOut) or is_loading(error)
