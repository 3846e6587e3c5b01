"""A stopping node serves on until the others have taken over its layers, so that no request fails."""

import asyncio
import logging
from dataclasses import replace

from dsd_core.membership.record import PeerRecord
from dsd_core.planning.partition.leaving import awaits_hand_over, is_waited_for
from dsd_node.placement.layer_choice import LayerChoice
from dsd_node.placement.serving_plan import ServingPlan

log = logging.getLogger(__name__)


async def hand_over(choice: LayerChoice, plan: ServingPlan, seconds: float, *, may_be_awaited: bool) -> None:
    """Say that this node is leaving, and wait up to `seconds` until others serve the model without it.

    It returns at once if they already do, cannot hold the model, or will wait for its return. They may do that only after a
    stop in a private swarm. The node must serve meanwhile, and decide no moves.
    """
    choice.placement = replace(choice.placement, is_leaving=True, next_span=None, is_ready=False, better_split=None)

    def is_needed(records: list[PeerRecord]) -> bool:
        return awaits_hand_over(plan.members(records), choice.peer, len(plan.all_layers), plan.size.refused)

    def will_be_replaced(records: list[PeerRecord]) -> bool:
        members = plan.members(records)
        return not (may_be_awaited and is_waited_for(members, choice.peer, len(plan.all_layers), plan.size.refused))

    records = choice.all_records
    if not await asyncio.to_thread(lambda: is_needed(records) and will_be_replaced(records)):
        return
    log.info("handing this node's layers over to its peers, for %.0f s at most", seconds)
    choice.republish()
    try:
        async with asyncio.timeout(seconds):
            # A peer that reloads may be suspected for a moment.
            while await asyncio.to_thread(is_needed, choice.known_records):  # noqa: ASYNC110 - the records have no event
                await asyncio.sleep(choice.round_seconds / 2)
    except TimeoutError:
        log.warning("the peers have not taken over within %.0f s; the model is unavailable until they have", seconds)
