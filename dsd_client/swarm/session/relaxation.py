"""Configure relaxed acceptance for a conversation, scaling its tolerance by the measured network latency."""

import asyncio
import math
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import pairwise

import numpy as np
from numpy.typing import NDArray

from dsd_client.processing.output.output_structure import OutputStructure
from dsd_client.processing.results import Stats
from dsd_client.processing.target_model import TargetModel
from dsd_client.swarm.conversation_options import ConversationOptions
from dsd_client.swarm.drafters.draft_cache import DraftCacheSource
from dsd_client.swarm.failover.timers import MEASUREMENT_TTL_SECONDS, PROBE_WAIT_SECONDS
from dsd_client.swarm.peers.pipeline_choice import links_of
from dsd_client.swarm.peers.stage import Stage, names_of
from dsd_client.swarm.peers.swarm import Swarm
from dsd_client.swarm.plugins.checks import CheckedRule, CheckedSignal, require_plugin
from dsd_client.swarm.session import token_classes
from dsd_core.errors import UsageError
from dsd_core.planning.routes.routing import Links
from dsd_core.speculation.acceptance.acceptance import (
    CUSTOM_MODE,
    MODES,
    RULES,
    TOLERANCE_NATS,
    WITH_REASONING,
    Acceptance,
    Adaptive,
    Exact,
    latency_factor,
)
from dsd_core.speculation.acceptance.importance import CLASSES_UNKNOWN, KeyTokens, SemanticImportance
from dsd_core.speculation.acceptance.protocols import AcceptanceRule, ImportanceSignal
from dsd_core.speculation.drafting.contexts import Contexts
from dsd_core.speculation.ids import TokenId
from dsd_core.speculation.sampling.sampling import SamplingParams
from dsd_core.speculation.sampling.target import ChoiceRule, Grammar, within_filters
from dsd_engine.chat.reasoning_formats import detect_reasoning_tags, handles_reasoning
from dsd_engine.chat.template import template_source
from dsd_engine.chat.tool_formats import detect_tool_format
from dsd_engine.drafters.local import DrafterSource, DraftModelSource, SessionDrafter

LOCAL_HOP_SECONDS = 0.002
"""The time of a local hop including processing, in seconds. Latency up to this does not justify inexact output."""
MIN_STEP_SECONDS = 0.002
"""The assumed step time of a draft head and of lookups. Against a lookup's real microseconds, even Wi-Fi would count as far."""
NEAR_SECONDS = 0.01
"""The network time per round trip from which users see latency, and are told why it is too little to relax for."""
PROBE_TOKENS = 64
"""The KV capacity of the session in which a draft model is timed."""
PROBES = 3
"""The number of latency probes per stage and drafter. The minimum is used, so that load is not mistaken for distance."""


NO_DRAFTER = f"no drafter was ready within {PROBE_WAIT_SECONDS:g} s, so the latency factor could not be measured"
NO_CLASSES = "the tokenizer's tokens cannot be told apart"
SLOW_DRAFTER = "the drafter is too slow: a draft takes {:.0f} ms, and the network only {:.0f} ms per round trip"
NO_LATENCY, NO_TOLERANCE, NO_BUDGET = "there is no latency to hide", "the tolerance is 0", "the drift budget is 0"
MIN_SHOWN_SECONDS = 0.05
"""A smaller saving would be rounded to 0.0 s."""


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
    texts: NDArray[np.object_] | None = field(default=None, compare=False, repr=False)
    """Each token's text, from which exact zones are found. None if the rule has no zones."""
    unprotected: str = ""
    """The reason why tool calls and structured output cannot be told from prose, if any."""

    @property
    def is_lossy(self) -> bool:
        return self.mode != "exact"

    @property
    def relaxes_reasoning(self) -> bool:
        return self.mode.endswith(WITH_REASONING)

    def for_output(self, structure: OutputStructure, grammar: Grammar | None) -> "Relaxation":
        """Return the rule of one completion: exact, with the reason, if no part of it is known to be prose."""
        if not self.is_lossy:
            return self
        if structure.is_infill:
            return Relaxation(Exact(), note="a code completion is verified exactly")
        has_free_reasoning = self.relaxes_reasoning and structure.form.thoughts is not None and not structure.form.is_closed
        is_all_exact = structure.schema is not None and not has_free_reasoning
        if is_all_exact or (grammar is not None and grammar.text != structure.grammar):
            return Relaxation(Exact(), note="structured output is verified exactly")
        if structure.has_schemas and self.unprotected:
            return Relaxation(Exact(), note=f"{self.unprotected}, so a request with tools or a schema is verified exactly")
        return self


EXACT = Relaxation(Exact())


@dataclass(frozen=True, slots=True)
class AcceptanceOptions:
    """The requested acceptance options. Invalid values raise UsageError."""

    acceptance: str | AcceptanceRule = "exact"
    tolerance: float = TOLERANCE_NATS
    drift_budget: float | None = None
    latency_factor: float | None = None
    """The fraction of the tolerance to use. None derives it from the latency measured when the session opens."""
    importance: ImportanceSignal | None = None

    @classmethod
    def of(cls, given: ConversationOptions) -> "AcceptanceOptions":
        return cls(given["acceptance"], given["tolerance"], given["drift_budget"], given["latency_factor"], given["importance"])

    def __post_init__(self) -> None:
        if self.importance is not None:
            require_plugin("importance", self.importance)
        if not isinstance(self.acceptance, str):
            require_plugin("acceptance", self.acceptance)
        elif self.acceptance not in MODES:
            raise UsageError(f"there is no acceptance {self.acceptance!r}", f"use {', '.join(MODES[:-1])} or {MODES[-1]}")
        if self.drift_budget == math.inf:
            raise UsageError("the drift budget is inf", "leave it out to set no limit")
        self.rule(1.0 if self.latency_factor is None else self.latency_factor, CLASSES_UNKNOWN)

    @property
    def mode(self) -> str:
        return self.acceptance if isinstance(self.acceptance, str) else CUSTOM_MODE

    @property
    def is_lossy(self) -> bool:
        return self.mode != "exact"

    @property
    def signal(self) -> ImportanceSignal | None:
        """The program's own signal, if it has one."""
        return None if self.importance is None else CheckedSignal(self.importance)

    def rule(self, factor: float, key_tokens: KeyTokens) -> Adaptive:
        budget = math.inf if self.drift_budget is None else self.drift_budget
        settings = RULES.get(self.mode.removesuffix(WITH_REASONING), {})
        rule = None if isinstance(self.acceptance, str) else CheckedRule(self.acceptance)
        return Adaptive(self.tolerance, factor, budget, key_tokens, rule=rule, signal=self.signal, **settings)


@dataclass(frozen=True, slots=True)
class _Vocabulary:
    """The facts about a model's tokens that relaxed acceptance needs. `unprotected` is as in `Relaxation`."""

    key_tokens: KeyTokens | None
    texts: NDArray[np.object_]
    unprotected: str

    @classmethod
    def of(cls, target: TargetModel) -> "_Vocabulary":
        tokenizer, size = target.tokenizer, target.shape.vocab_size
        key_tokens, unprotected = token_classes.key_tokens(tokenizer, size), ""
        if key_tokens is None:
            unprotected = NO_CLASSES
        elif detect_tool_format(tokenizer) is None:
            unprotected = "the chat template has no known format of tool calls"
        elif handles_reasoning(template_source(tokenizer)) and detect_reasoning_tags(tokenizer) is None:
            unprotected = "the chat template has no known format of reasoning"
        return cls(key_tokens, token_classes.token_texts(tokenizer, size), unprotected)


class Relaxer:
    """Builds each conversation's acceptance rule. The target's key tokens are classified once, on first use."""

    def __init__(self, target: TargetModel, swarm: Swarm) -> None:
        self._target = target
        self._swarm = swarm
        self._vocabulary: asyncio.Future[_Vocabulary] | None = None
        self._measured: Sequence[Stage] = ()
        self._measured_at = -math.inf

    async def open(
        self,
        asked: AcceptanceOptions,
        sampling: SamplingParams,
        stages: Sequence[Stage],
        drafts: DrafterSource | None,
        drafter: SessionDrafter | None,
        *,
        has_head: bool = False,
    ) -> Relaxation:
        """Return a session's acceptance rule, which is fixed from the latency of its first pipeline."""
        if not asked.is_lossy:
            return EXACT
        if drafter is None and not has_head:
            return Relaxation(Exact(), note="nothing is drafted, so relaxed acceptance does not apply")
        if asked.mode == CUSTOM_MODE:
            return await self._custom(asked, sampling)
        factor, no_latency = asked.latency_factor, NO_LATENCY
        if factor is None:
            if drafter is not None and not await _opens_soon(drafter):
                return Relaxation(Exact(), note=NO_DRAFTER)
            now = asyncio.get_running_loop().time()
            if names_of(stages) != names_of(self._measured) or now - self._measured_at > MEASUREMENT_TTL_SECONDS:
                self._measured, self._measured_at = await self._swarm.remeasure(stages, PROBES), now
            network = network_seconds(self._measured)
            step = max(MIN_STEP_SECONDS, await _step_seconds(drafts, drafter)) if network else 0.0
            factor = latency_factor(network, step)
            if network >= NEAR_SECONDS:
                no_latency = SLOW_DRAFTER.format(1000 * step, 1000 * network)
        for left, why in ((factor, no_latency), (asked.tolerance, NO_TOLERANCE), (asked.drift_budget, NO_BUDGET)):
            if left == 0:
                return Relaxation(Exact(), note=why)
        known = await self._known()
        note = "" if known.key_tokens is not None else f"{NO_CLASSES}: in prose, statistics alone decide"
        rule = replace(asked.rule(factor, known.key_tokens or CLASSES_UNKNOWN), eligible=partial(within_filters, sampling))
        texts, unprotected = (known.texts, known.unprotected) if rule.weighs_importance else (None, "fixed protects no token")
        return Relaxation(rule, asked.mode, asked.tolerance, asked.drift_budget, factor, note, texts, unprotected)

    async def signal(self, asked: AcceptanceOptions) -> ImportanceSignal:
        """Return the signal whose importance a record of drafts reports, in exact mode too."""
        return asked.signal or SemanticImportance((await self._known()).key_tokens or CLASSES_UNKNOWN)

    async def _custom(self, asked: AcceptanceOptions, sampling: SamplingParams) -> Relaxation:
        """Let a plug-in's rule decide on any network and in any free text, since its author wants to see what it does."""
        factor = 1.0 if asked.latency_factor is None else asked.latency_factor
        known = await self._known()
        rule = replace(asked.rule(factor, known.key_tokens or CLASSES_UNKNOWN), eligible=partial(within_filters, sampling))
        unprotected = "a custom rule protects no token"
        return Relaxation(rule, CUSTOM_MODE, asked.tolerance, asked.drift_budget, factor, unprotected=unprotected)

    async def _known(self) -> _Vocabulary:
        if self._vocabulary is None:
            self._vocabulary = asyncio.ensure_future(asyncio.to_thread(_Vocabulary.of, self._target))
        return await asyncio.shield(self._vocabulary)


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
        async with asyncio.timeout(PROBE_WAIT_SECONDS):
            await drafter.opened()
    except TimeoutError:
        return False
    return True


async def _step_seconds(drafts: DrafterSource | None, drafter: SessionDrafter | None) -> float:
    """Time a draft step. A local model gets a session of its own, since a session's first text selects its cached prefix."""
    model = drafts.beside if isinstance(drafts, DraftCacheSource) else drafts
    if not isinstance(model, DraftModelSource):
        return await _draft_seconds(drafter) if model and drafter else 0.0
    probed = await model.open(ChoiceRule(SamplingParams()), PROBE_TOKENS)
    try:
        return await _draft_seconds(probed)
    finally:
        await probed.close()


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


def relaxed_note(stats: Stats, *, exact_because: str, is_suspended: bool) -> str:
    """Return `Stats.relaxed_note`.

    `exact_because` says why the requested mode was not in effect, if it was not. Relaxing `is_suspended` while it has cost the
    session more round trips than it saved.
    """
    if stats.relaxed:
        seconds = stats.relaxed_seconds_saved
        saved = f"about {seconds:.1f} s" if seconds >= MIN_SHOWN_SECONDS else "under 0.1 s"
        return f"{stats.relaxed} token{'' if stats.relaxed == 1 else 's'} relaxed, {saved} saved"
    reason = exact_because if stats.acceptance_mode == "exact" else _why_none(stats, is_suspended=is_suspended)
    return reason and f"none relaxed: {reason}"


def _why_none(stats: Stats, *, is_suspended: bool) -> str:
    if not stats.verified:
        return "no drafts were sent"
    if not stats.rejections:
        return "every draft was right"
    if stats.acceptance_mode == CUSTOM_MODE:
        return "the rule accepted no wrong draft" if stats.wasted else "no wrong draft was sent, so the rule was not asked"
    if is_suspended:
        return "relaxing has cost this conversation more round trips than it saved"
    reason = "no wrong draft was a near miss in English prose"
    if stats.latency_factor < 1:
        reason += f", and short round trips cut the tolerance to {stats.latency_factor:.0%}"
    return reason
