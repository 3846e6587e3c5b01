"""A node of a public swarm grants a client its full quota of KV cache only once it has served that client."""

import asyncio
from contextlib import suppress

from dsd_client.swarm.peers.pipeline_choice import RouteConstraints, select_pipeline
from dsd_client.swarm.peers.stage import CALL_SECONDS
from dsd_client.swarm.peers.swarm import Swarm
from dsd_client.swarm.session.audit_lane import AuditLane
from dsd_client.swarm.session.lane_link import LaneLink
from dsd_core.errors import DsdError
from dsd_core.speculation.ids import LaneId, TokenId
from dsd_core.speculation.sampling.target import ChoiceRule


async def run_first_session(swarm: Swarm, rule: ChoiceRule, wishes: RouteConstraints, wanted: int, least: int) -> bool:
    """Compute one token on a pipeline whose full quota holds `wanted` tokens, or else `least`. Return whether one did."""
    quotas = {each: each.record.capacity.context_tokens for each in swarm.stages.present() if each.record}
    for tokens in (wanted, least):
        with suppress(DsdError, TimeoutError):
            stages = select_pipeline([stage for stage, quota in quotas.items() if quota >= tokens], wishes=wishes)
            async with asyncio.timeout(CALL_SECONDS):  # If that is not enough, the waiting request tries again later.
                link = await LaneLink(LaneId(0), stages, ChoiceRule(rule.params), 1).opened()
                await AuditLane(link, [TokenId(0)], wanted=[0]).run()
            swarm.invalidate_pipelines()
            return True
    return False
