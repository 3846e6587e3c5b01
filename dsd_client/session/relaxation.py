"""Configure relaxed acceptance for a conversation, scaling its tolerance by the measured network latency."""

import asyncio
import math
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import pairwise

from dsd_client.drafters.local import SessionDrafter
from dsd_client.peers.pipeline_choice import links_of
from dsd_client.peers.stage import Stage
from dsd_client.peers.swarm import Swarm
from dsd_client.target_model import TargetModel
from dsd_core.decoding.choice.acceptance import (
    MODES,
    RULES,
    TOLERANCE_NATS,
    Acceptance,
    Adaptive,
    Exact,
    latency_factor,
)
from dsd_core.decoding.choice.importance import CLASSES_UNKNOWN, KeyTokens
from dsd_core.decoding.drafting.contexts import Contexts
from dsd_core.decoding.ids import TokenId
from dsd_core.errors import UsageError
from dsd_core.pipelines.routes.routing import Links

LOCAL_HOP_SECONDS = 0.002
"""The time of a local hop including processing, in seconds. Latency up to this does not justify inexact output."""
DRAFTER_SECONDS = 1.0
"""Seconds to wait for a drafter to be selected before falling back to exact acceptance."""
HEAD_STEP_SECONDS = 0.002
"""The assumed time of a draft head's step, which cannot be measured before the first request."""
PROBES = 3
"""The number of latency probes per stage and drafter. The minimum is used, so that load is not mistaken for distance."""


NO_DRAFTER = f"no drafter was ready within {DRAFTER_SECONDS:g} s, so the latency factor could not be measured"
NO_LATENCY, NO_TOLERANCE, NO_BUDGET = "there is no latency to hide", "the tolerance is 0", "the drift budget is 0"


@dataclass(frozen=True, slots=True)
class Relaxation:
    """A conversation's effective acceptance rule. `note` explains any difference from the requested one."""

    rule: Acceptance
    mode: str = "exact"
    tolerance: float = 0.0
    drift_budget: float | None = None
    """The maximum total drift of a completion in nats, or None for no limit."""
    latency_factor: float = 0.0
    note: str = ""

    @property
    def is_lossy(self) -> bool:
        return self.mode != "exact"


EXACT = Relaxation(Exact())


@dataclass(frozen=True, slots=True)
class AcceptanceOptions:
    """The requested acceptance options. Invalid values raise UsageError."""

    acceptance: str = "exact"
    tolerance: float = TOLERANCE_NATS
    drift_budget: float | None = None
    latency_factor: float | None = None
    """The fraction of the tolerance to use. None derives it from the latency measured when the session opens."""

    def __post_init__(self) -> None:
        if self.acceptance not in MODES:
            raise UsageError(f"there is no acceptance {self.acceptance!r}", f"use {', '.join(MODES[:-1])} or {MODES[-1]}")
        if self.drift_budget == math.inf:
            raise UsageError("the drift budget is inf", "leave it out to set no limit")
        self.rule(1.0 if self.latency_factor is None else self.latency_factor, CLASSES_UNKNOWN)

    @property
    def is_lossy(self) -> bool:
        return self.acceptance != "exact"

    def rule(self, factor: float, key_tokens: KeyTokens) -> Adaptive:
        budget = math.inf if self.drift_budget is None else self.drift_budget
        return Adaptive(self.tolerance, factor, budget, key_tokens, **RULES.get(self.acceptance, {}))


class Relaxer:
    """Builds each conversation's acceptance rule. The target's key tokens are classified once, on first use."""

    def __init__(self, target: TargetModel, swarm: Swarm) -> None:
        self._target = target
        self._swarm = swarm
        self._key_tokens: asyncio.Future[KeyTokens | None] | None = None

    async def open(
        self, asked: AcceptanceOptions, stages: Sequence[Stage], drafter: SessionDrafter | None, *, has_head: bool = False
    ) -> Relaxation:
        """Return a session's acceptance rule, which is fixed from the latency of its first pipeline."""
        if not asked.is_lossy:
            return EXACT
        if drafter is None and not has_head:
            return Relaxation(Exact(), note="nothing is drafted, so relaxed acceptance does not apply")
        factor = asked.latency_factor
        if factor is None:
            if drafter is not None and not await _opens_soon(drafter):
                return Relaxation(Exact(), note=NO_DRAFTER)
            measured = await self._swarm.remeasure(stages, PROBES)
            factor = latency_factor(network_seconds(measured), await _draft_seconds(drafter) if drafter else HEAD_STEP_SECONDS)
        for left, why in ((factor, NO_LATENCY), (asked.tolerance, NO_TOLERANCE), (asked.drift_budget, NO_BUDGET)):
            if left == 0:
                return Relaxation(Exact(), note=why)
        key = await self._found_key_tokens()
        note = "" if key is not None else "the tokenizer's tokens cannot be told apart: statistics alone decide"
        rule = asked.rule(factor, key or CLASSES_UNKNOWN)
        return Relaxation(rule, asked.acceptance, asked.tolerance, asked.drift_budget, factor, note)

    async def _found_key_tokens(self) -> KeyTokens | None:
        from dsd_core.model.token_classes import key_tokens

        if self._key_tokens is None:
            finding = asyncio.to_thread(key_tokens, self._target.tokenizer, self._target.shape.vocab_size)
            self._key_tokens = asyncio.ensure_future(finding)
        return await asyncio.shield(self._key_tokens)


def network_seconds(stages: Sequence[Stage]) -> float:
    """Return a low estimate of the network time of a frame's round trip through a pipeline, in seconds."""
    links = links_of(stages)
    between = [_round_trip(links, one, other) for one, other in pairwise(stages)]
    round_trips = (links.to(stages[0]), *between, links.to(stages[-1]))
    return sum(max(0.0, round_trip / 2 - LOCAL_HOP_SECONDS) for round_trip in round_trips)


def _round_trip(links: Links[Stage], one: Stage, other: Stage) -> float:
    """Estimate the round-trip time between two stages, in seconds.

    A time that they report is capped at the path through this client. Without one, use the mean of the client's round trips to
    them.
    """
    through_us = links.to(one) + links.to(other)
    is_stated = not links.stated.keys().isdisjoint([(one, other), (other, one)])
    return min(links.between(one, other), through_us) if is_stated else through_us / 2


async def _opens_soon(drafter: SessionDrafter) -> bool:
    try:
        async with asyncio.timeout(DRAFTER_SECONDS):
            await drafter.opened()
    except TimeoutError:
        return False
    return True


async def _draft_seconds(drafter: SessionDrafter) -> float:
    """Return the fastest of several timed draft steps, in seconds, which excludes warm-up.

    The probes differ only in their draft tokens, because a drafter learns from committed ones.
    """
    now = asyncio.get_running_loop().time
    taken = []
    for draft in range(PROBES):
        asked_at = now()
        await drafter.propose(Contexts((TokenId(0),), ((TokenId(draft),),)), steps=1, candidates=1)
        taken.append(now() - asked_at)
    return min(taken)
