"""Builds the speculation policy that a conversation's options ask for."""

from collections.abc import Sequence

from dsd_client.swarm.conversation_options import ConversationOptions
from dsd_client.swarm.peers.stage import Stage, are_near
from dsd_core.speculation.schedules.blocking import BlockingPolicy
from dsd_core.speculation.schedules.estimates import Estimates
from dsd_core.speculation.schedules.guard import SlowdownGuard
from dsd_core.speculation.schedules.policy import Lookahead, Plain
from dsd_core.speculation.schedules.schedule import Schedule
from dsd_core.speculation.schedules.streaming import Streaming, WarmState
from dsd_core.speculation.schedules.with_head import WithHead


def fixed_length(given: ConversationOptions) -> int | None:
    """Return the draft length of `blocking`, if the caller has fixed it."""
    return given["lookahead"] if given["speculation"] == "blocking" else None


def cold_state(given: ConversationOptions, stages: Sequence[Stage], draft_share: float) -> WarmState:
    """Return a cold client's state. Nearby stages without cost curves start with one frame at a time: they may share cores,
    and there is little latency to hide."""
    in_doubt = are_near(stages) and all(stage.costs is None for stage in stages) and (given["lanes"] or 1) == 1
    return WarmState(Estimates(draft_share), SlowdownGuard(engaged=in_doubt, engagements=int(in_doubt)))


def new_policy(given: ConversationOptions, state: WarmState, *, has_drafts: bool, uses_head: bool) -> Lookahead:
    """Return a session's policy. `has_drafts` says whether it has a drafter or a draft cache."""
    if not has_drafts and not uses_head:
        return Plain()
    policy: Lookahead
    if given["speculation"] == "streaming":
        forced = None if given["schedule"] == "auto" else Schedule(given["schedule"])
        policy = Streaming(given["candidates"], given["lookahead"], state, forced)
    else:
        policy = BlockingPolicy(given["lookahead"], state.estimates)
    return WithHead(policy, state, given["candidates"], fixed_length(given)) if uses_head else policy
