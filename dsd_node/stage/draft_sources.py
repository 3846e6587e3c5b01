"""The draft sources of a node that decodes ahead: its head, its own draft model, or else prompt lookup.

A draft model is loaded by the first run that wants it, so a node whose clients draft for themselves spends no memory on one.
Neither its KV cache nor the lookups' tables outlive a session, so they need not follow the deletion of a chat.
"""

import asyncio
import logging
import secrets
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial

from dsd_core.errors import DsdError, cause_of
from dsd_core.speculation.ahead.node_decoder import NodeDecoder
from dsd_core.speculation.costs import PipelineCosts
from dsd_core.speculation.drafting.contexts import Contexts, Proposal
from dsd_core.speculation.drafting.draft_cache import DraftCache, DraftCacheView
from dsd_core.speculation.events import Draft
from dsd_core.speculation.frames import Grant
from dsd_core.speculation.schedules.estimates import DRAFT_SHARE, MIN_STEP_SHARE, Estimates
from dsd_core.speculation.schedules.streaming import WarmState
from dsd_core.speculation.schedules.warm_start import PipelineKey, WarmStartCache
from dsd_core.system.tasks import TaskSet
from dsd_core.wire.heads import BLOCK_KINDS
from dsd_engine.drafters.local import DraftModelSource, SessionDrafter
from dsd_engine.model.compute_thread import ComputeThread
from dsd_engine.model.draft_head import head_of
from dsd_engine.model.replay import replayer_of
from dsd_node.stage.prefix_cache import Caller
from dsd_node.stage.scheduler import Scheduler
from dsd_node.stage.session_options import SessionOptions

log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class LocalDraftModel:
    """A draft model that is on the disk, and for which the node has the memory."""

    title: str
    share: float
    """The draft model's size relative to the target's."""
    load: Callable[[ComputeThread], DraftModelSource]
    """Blocks, and raises what loading raises."""


class DraftSources:
    """The draft model and the warm-start state that a stage's sessions share."""

    def __init__(self, scheduler: Scheduler) -> None:
        self.scheduler = scheduler
        self.model: LocalDraftModel | None = None
        """The draft model is set at most once, and withdrawn if it does not load."""
        self.warm_starts = WarmStartCache()
        self.measured_draft_seconds = 0.0
        self.closing = TaskSet()
        """The drafters of ended sessions. A busy worker must not delay the caching of their prefixes."""
        self._thread: ComputeThread | None = None
        self._loading: asyncio.Task[DraftModelSource | None] | None = None

    @property
    def draft_seconds(self) -> float | None:
        """The time of a step of the draft model, assumed until one is measured; None without a model."""
        curve = self.scheduler.costs.curve()
        if self.model is None or curve is None:
            return None
        return self.measured_draft_seconds or max(self.model.share, MIN_STEP_SHARE) * curve.seconds(1)

    def for_session(self, options: SessionOptions, caller: Caller | None) -> "SessionDrafts":
        return SessionDrafts(self, options, caller)

    async def loaded_model(self) -> DraftModelSource | None:
        """Return the draft model, after loading it if this is the first call, or None if that has failed."""
        if self._loading is None and self.model is not None:
            self._loading = asyncio.create_task(self._load(self.model))
        return await asyncio.shield(self._loading) if self._loading else None

    async def close(self) -> None:
        """Unload the draft model. No session may be using it."""
        self.model = None
        await asyncio.gather(*self.closing)
        source = await self._loading if self._loading else None
        if source is not None:
            source.close()
        if self._thread is not None:
            self._thread.close()

    async def _load(self, model: LocalDraftModel) -> DraftModelSource | None:
        self._thread = ComputeThread("drafter")
        try:
            source = await asyncio.to_thread(model.load, self._thread)
        except (DsdError, OSError) as error:
            log.warning("cannot load the draft model %s (%s); decoding ahead without it", model.title, cause_of(error))
            self.model = None
            return None
        log.info("drafting with %s while decoding ahead", model.title)
        return source


class SessionDrafts:
    """One session's sources of drafts, for any number of runs."""

    def __init__(self, shared: DraftSources, options: SessionOptions, caller: Caller | None) -> None:
        self._shared = shared
        self._options = options
        self._name = f"{caller.peer} {caller.tag.hex()}" if caller else secrets.token_hex()
        self._cache: DraftCache | None = None
        self._drafter: SessionDrafter | None = None
        self._opening = asyncio.Lock()
        self._state: WarmState | None = None
        self._give_back: Callable[[], None] = lambda: None

    def new_decoder(self, grant: Grant) -> NodeDecoder:
        """Return the state machine of a run. Raises ProtocolError."""
        rule = self._options.rule
        assert rule is not None, "a stage with the whole model is the last one"
        # A draft model cannot read the rows of an image.
        has_drafter = grant.may_draft and self._shared.model is not None and not self._options.images
        draft_cache = None
        if grant.may_draft and not has_drafter:
            self._cache = self._cache or DraftCache()
            draft_cache = DraftCacheView(self._cache, rule)
        costs = self._costs(has_drafter=has_drafter)
        state = self._warm_state((grant.may_draft, has_drafter, costs.has_head, rule.grammar is not None))
        return NodeDecoder(grant, costs, self._options.max_tokens, state, has_drafter=has_drafter, draft_cache=draft_cache)

    async def propose(self, contexts: Contexts, draft: Draft) -> tuple[Proposal, ...]:
        """Ask the draft model, which may first have to load. If it does not, there are no drafts."""
        async with self._opening:
            if self._drafter is None and self._options.rule and (source := await self._shared.loaded_model()):
                self._drafter = await source.open(self._options.rule, self._options.max_tokens)
        if self._drafter is None:
            return tuple(() for _ in contexts.tails)
        return await self._drafter.propose(contexts, steps=draft.steps, candidates=draft.candidates, least=draft.least)

    def close(self) -> None:
        self._give_back()
        if self._drafter is None:
            return
        if self._state is not None and self._state.estimates.drafter.passes and self._drafter.device:
            self._shared.measured_draft_seconds = self._state.estimates.draft_seconds
        self._shared.closing.start(self._drafter.close())

    def _warm_state(self, key: PipelineKey) -> WarmState:
        """Return what the caller's earlier runs have learnt. Without a known caller, only the timings are shared."""
        self._give_back()
        warm_starts, model = self._shared.warm_starts, self._shared.model
        state = warm_starts.take(key, self._name, lambda: WarmState(Estimates(model.share if model else DRAFT_SHARE)))
        self._state, self._give_back = state, partial(warm_starts.give_back, key, self._name, state)
        return state

    def _costs(self, *, has_drafter: bool) -> PipelineCosts:
        scheduler = self._shared.scheduler
        span = scheduler.span
        head = head_of(span) if self._options.taps.depth else None
        return PipelineCosts(
            stages=(scheduler.costs.curve(),),
            prefers_chains=replayer_of(span) is not None,
            rollback_rows=replayer.rollback_rows if (replayer := replayer_of(span)) else 0,
            has_head=head is not None,
            head_drafts_blocks=head is not None and head.info.kind in BLOCK_KINDS,
            drafter_stage=0 if has_drafter else None,
            on_gpus=scheduler.device != "cpu",
        )
