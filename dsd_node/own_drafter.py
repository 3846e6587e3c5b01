"""Finds the draft model with which a node that holds the whole model decodes ahead, and the memory for it.

It is the one that the node has fetched for its gateway, or else one that is on the disk already. It takes only memory that no
plan needs, so it never shortens the context.
"""

import asyncio
import logging
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial

from dsd_core.errors import DsdError
from dsd_core.membership.recommendation import recommended_drafter
from dsd_core.membership.record import PeerRecord
from dsd_core.sizes import format_bytes
from dsd_engine.drafters.local import DraftModelSource, load_drafter
from dsd_engine.loader.drafter_cache import cached_drafter
from dsd_engine.loader.find import find_model
from dsd_engine.loader.siblings import RESERVED_TOKENS, can_give_way, drafter_for
from dsd_engine.model.compute_thread import ComputeThread
from dsd_engine.model.interface import Model
from dsd_engine.weights.hub.names import HubName
from dsd_node.span_services import Loaded
from dsd_node.stage.draft_sources import LocalDraftModel

log = logging.getLogger(__name__)

POLL_SECONDS = 1.0
"""The interval at which a node looks whether its gateway's draft model has arrived."""


async def supply_draft_model(
    loaded: Loaded, fetched: Callable[[], Model | None], records: Sequence[PeerRecord], kv_budget: int, memory_limit: int | None
) -> None:
    """Give a stage its draft model once there is one, if it fits beside a KV cache of `kv_budget` bytes and in `--memory`."""
    plan, span = loaded.plan, loaded.scheduler.span
    if not (span.starts and span.ends):
        return
    drafter = None if plan.sizing.drafter else await asyncio.to_thread(_on_disk, plan.source, records)
    while plan.sizing.drafter and (drafter := fetched()) is None:  # noqa: ASYNC110 - a download may take hours
        await asyncio.sleep(POLL_SECONDS)
    if drafter is None or not can_give_way(drafter):  # Only a GGUF drafter has a process, and so threads, of its own.
        return
    with suppress(DsdError, OSError):  # Drafts affect only the speed.
        device = plan.runtime.device.partition(",")[0]
        needed = await asyncio.to_thread(_needed_bytes, drafter, device)
        memory = await loaded.scheduler.run(partial(_granted_bytes, loaded, needed, kv_budget, memory_limit))
        if not memory:
            log.info("decoding ahead without the draft model %s, which needs %s", drafter.name, format_bytes(needed))
            return
        share = drafter.shape.size_relative_to(plan.source.shape)
        loaded.service.drafts.model = LocalDraftModel(drafter.name, share, partial(_load, drafter, plan.source, device, memory))


def _on_disk(target: Model, records: Sequence[PeerRecord]) -> Model | None:
    """Open the swarm's recommended drafter or else the target's automatic one, if it is in the hub's cache. It blocks."""
    with suppress(DsdError, OSError):
        for name in filter(None, map(HubName.parse, (recommended_drafter(records, target.shape), drafter_for(target)))):
            if "/" in name.repository_id and (local := cached_drafter(name)):
                return find_model(local)
    return None


def _needed_bytes(drafter: Model, device: str) -> int:
    size = drafter.runtime(device).size(min(RESERVED_TOKENS, drafter.shape.max_positions))
    return size.span_bytes(range(drafter.shape.num_layers))


def _granted_bytes(loaded: Loaded, needed: int, kv_budget: int, memory_limit: int | None) -> int:
    """Return the memory that was left for a draft model unless a gateway uses it, or else `needed` if that is spare, or 0."""
    plan, span = loaded.plan, loaded.scheduler.span
    reserved: int = plan.summary(span)["drafter_bytes"]
    has_gateway = plan.sizing.options.drafter_loan is not None
    if reserved and not has_gateway:
        return reserved
    return needed if plan.spare_bytes(span, kv_budget, memory_limit) >= needed else 0


def _load(drafter: Model, target: Model, device: str, memory: int, thread: ComputeThread) -> DraftModelSource:
    source = load_drafter(drafter, target.tokenizer(), target.shape.vocab_size, thread, device=device, memory=memory)
    assert isinstance(source, DraftModelSource), "only the name ngram gives another source"
    return source
