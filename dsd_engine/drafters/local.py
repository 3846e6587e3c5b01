"""The drafter interfaces, and the local drafters: n-gram lookup and small draft models."""

import asyncio
import logging
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, Protocol

from dsd_core.errors import Code, DsdError, cause_of
from dsd_core.speculation.drafting.belief import Sharpness
from dsd_core.speculation.drafting.contexts import BranchDrafter, Contexts, Proposal, TimedProposals, compute_seconds
from dsd_core.speculation.drafting.guessers import MultiStep, NgramGuesser, WithNgrams
from dsd_core.speculation.drafting.text_index import IndexCache
from dsd_core.speculation.drafting.translation.guesser import Translation
from dsd_core.speculation.drafting.translation.translator import Translator
from dsd_core.speculation.sampling.target import ChoiceRule
from dsd_engine.drafters.batching import DRAFTER_ERRORS, BatchedDrafter
from dsd_engine.llama_cpp.drafter.client import DraftSession, DraftWorker
from dsd_engine.llama_cpp.loans.drafter import GAVE_WAY
from dsd_engine.model.compute_thread import ComputeThread
from dsd_engine.model.drafter import ModelDrafter
from dsd_engine.model.drafter_memory import UNPLANNED_BYTES, DrafterMemory
from dsd_engine.model.drafter_session import DrafterSession
from dsd_engine.model.sampler import Sampler
from dsd_engine.model.shape import ModelShape

if TYPE_CHECKING:
    from dsd_engine.model.interface import Model, Runtime, Span

log = logging.getLogger(__name__)


class SessionDrafter(Protocol):
    """A local or remote drafter for one session. Its inputs are defined in speculation/drafting/contexts.py."""

    @property
    def name(self) -> str:
        """The drafter's name, with the reason for any fallback."""
        ...

    @property
    def is_local(self) -> bool:
        """Whether the drafter computes in the client's process, where it competes with network I/O."""
        ...

    @property
    def device(self) -> str:
        """The device of this machine on which its draft model computes, or "" without one."""
        ...

    async def opened(self) -> None:
        """Wait until the drafter or its fallback has been selected. `propose` also waits for this."""
        ...

    async def propose(self, contexts: Contexts, *, steps: int, candidates: int, least: float = 0.0) -> tuple[Proposal, ...]: ...

    async def close(self) -> None:
        """Free the drafter's memory once its running work has finished."""
        ...


class DrafterSource(Protocol):
    """A factory that opens one drafter per session."""

    async def open(self, rule: ChoiceRule, capacity: int) -> SessionDrafter: ...


class LocalDrafter:
    """An in-process drafter. It is created on first use, so that the first frame does not wait for its KV cache."""

    is_local = True

    def __init__(self, name: str, make: Callable[[], BranchDrafter], thread: ComputeThread, device: str = "") -> None:
        """Wrap the factory `make`. A drafter that fails, lacks memory or has no finite logits gives way to n-gram lookup."""
        self.name, self.device = name, device
        self._make = make
        self._made: BranchDrafter | None = None
        self._thread = thread

    async def opened(self) -> None:
        """Return immediately, because a local drafter needs no discovery."""

    async def propose(self, contexts: Contexts, *, steps: int, candidates: int, least: float = 0.0) -> tuple[Proposal, ...]:
        if isinstance(self._made, BatchedDrafter):
            self._made.expect(contexts, steps=steps, candidates=candidates, least=least)
        return await self._thread.submit(lambda: self._propose(contexts, steps, candidates, least))

    async def close(self) -> None:
        # A closed thread cancels the job. A plain await would pass that on, as if the caller had been cancelled.
        await asyncio.wait([self._thread.submit(self._close)])

    def _propose(self, contexts: Contexts, steps: int, candidates: int, least: float) -> tuple[Proposal, ...]:
        try:
            if self._made is None:
                self._made = self._make()
            began = time.perf_counter()
            proposals = self._made.propose(contexts, steps=steps, candidates=candidates, least=least)
            return TimedProposals(proposals, compute_seconds(proposals) or time.perf_counter() - began)
        except DRAFTER_ERRORS as error:
            self.name, self.device = _fallback_name(error), ""
            self._close()
            self._made = MultiStep(NgramGuesser())
            return self._made.propose(contexts, steps=steps, candidates=candidates, least=least)

    def _close(self) -> None:
        if self._made is not None:
            self._made.close()


class WorkerDrafter:
    """A drafter in a llama.cpp worker process, which the event loop asks directly. It falls back like `LocalDrafter`."""

    is_local = True

    def __init__(self, name: str, session: DraftSession, thread: ComputeThread, device: str) -> None:
        self.name, self.device = name, device
        self._session = session
        self._thread = thread
        self._fallback: LocalDrafter | None = None
        self._turn = asyncio.Lock()
        """A stopped answer's request may outlast it, and each request tells the worker only how the text has changed."""

    async def opened(self) -> None:
        """Return immediately, because a local drafter needs no discovery."""

    async def propose(self, contexts: Contexts, *, steps: int, candidates: int, least: float = 0.0) -> tuple[Proposal, ...]:
        async with self._turn:
            if self._fallback is None:
                try:
                    return await self._session.propose(contexts, steps=steps, candidates=candidates, least=least)
                except DsdError as error:
                    self.name, self.device = _fallback_name(error), ""
                    self._fallback = LocalDrafter(self.name, lambda: MultiStep(NgramGuesser()), self._thread)
                    await self._session.close()
        return await self._fallback.propose(contexts, steps=steps, candidates=candidates, least=least)

    async def close(self) -> None:
        await (self._fallback or self._session).close()


def _fallback_name(error: Exception) -> str:
    """Log that n-gram lookup replaces a failed drafter, and return its name."""
    if isinstance(error, DsdError) and error.code == Code.MEMORY_RECLAIMED:
        return f"ngram: {GAVE_WAY}"
    cause = cause_of(error)
    log.warning("the drafter failed (%s); drafting with n-gram lookup", cause)
    return f"ngram: {cause}"


class NgramSource:
    """Drafts by n-gram lookup."""

    def __init__(self, thread: ComputeThread) -> None:
        self._thread = thread

    async def open(self, rule: ChoiceRule, capacity: int) -> LocalDrafter:
        return LocalDrafter("ngram", lambda: MultiStep(NgramGuesser()), self._thread)


class DraftModelSource:
    """A source of drafters that combine one shared draft model with n-gram lookup."""

    def __init__(
        self,
        source: "Model",
        span: "Span | DraftWorker",
        thread: ComputeThread,
        target_vocab_size: int | None = None,
        auto_name: str = "",
        runtime: "Runtime | None" = None,
        cache_bytes: int = UNPLANNED_BYTES,
        loan: Path | None = None,
        translator: Translator | None = None,
    ) -> None:
        self._translation = Translation(translator) if translator else None
        self._loan = loan
        self.runtime = runtime
        """The runtime that loaded `span`."""
        self._auto_name = auto_name
        self._target_vocab_size = target_vocab_size
        self._source = source
        self._span = span
        self._thread = thread
        self._sharpness = Sharpness()
        self._indexes = IndexCache()
        self._drafters: list[BatchedDrafter] = []
        self._memory = None if isinstance(span, DraftWorker) else DrafterMemory(span, cache_bytes)

    @property
    def name(self) -> str:
        return self._auto_name or self._source.name

    @property
    def shape(self) -> ModelShape:
        return self._source.shape

    async def open(self, rule: ChoiceRule, capacity: int, caller: str | None = None) -> LocalDrafter | WorkerDrafter:
        """Open a session's drafter. With a `caller`, it continues that caller's cached prefix, and leaves its own."""
        from dsd_engine.llama_cpp.drafter.loading import has_given_way

        if isinstance(self._span, DraftWorker) and self.runtime and has_given_way(self.runtime.device, self._loan):
            return LocalDrafter(f"ngram: {GAVE_WAY}", lambda: MultiStep(NgramGuesser()), self._thread)
        name, device = f"{self.name} and ngram", self.runtime.device if self.runtime else ""
        if isinstance(self._span, DraftWorker):
            session = self._span.open(Sampler(rule, self._target_vocab_size), capacity, caller)
            return WorkerDrafter(name, session, self._thread, device)
        return LocalDrafter(name, lambda: self.make(rule, capacity, caller), self._thread, device)

    def close(self) -> None:
        """Unload the model. No session may be using it."""
        self._span.close()

    def make(self, rule: ChoiceRule, capacity: int, caller: str | None = None) -> BranchDrafter:
        """Create one session's drafter, for use on the calling thread."""
        assert not isinstance(self._span, DraftWorker), "the model computes in this process"
        self._span.use_few_cores()
        new_model = partial(
            ModelDrafter,
            self._span,
            positions=self._source.shape.max_positions,
            sharpness=self._sharpness,
            is_awaited=self._thread.is_awaited,
            memory=self._memory,
        )
        session = DrafterSession.open(
            new_model, rule, capacity, vocab_size=self._target_vocab_size, translation=self._translation, caller=caller
        )
        guesser = WithNgrams(session.guesser, None if caller is None else self._indexes.of(caller))
        return BatchedDrafter(session, guesser, self._drafters, self._thread.is_awaited)


def load_drafter(
    model: "str | Model",
    target_tokenizer: Any,
    target_vocab_size: int,
    thread: ComputeThread,
    *,
    auto_name: str = "",
    device: str = "auto",
    memory: int = 0,
    loan: Path | None = None,
) -> DrafterSource:
    """Load `ngram`, or a draft model. One with another tokenizer than the target's is translated.

    `auto_name` is the hub name of a model that the user did not choose. `memory` is what a node has left for it, if any,
    and `loan` the directory through which it reclaims that. Raises VocabularyMismatch, or what loading raises.
    """
    if model == "ngram":
        return NgramSource(thread)
    from dsd_engine.llama_cpp.drafter.loading import start_worker
    from dsd_engine.loader.draft_vocabulary import translator_for
    from dsd_engine.loader.find import find_model
    from dsd_engine.loader.siblings import drafter_cache_bytes, vocabulary_of
    from dsd_engine.model.loading_bar import load_with_bar

    source = find_model(model) if isinstance(model, str) else model
    sizes = source.shape.vocab_size, target_vocab_size
    translator = translator_for(vocabulary_of(source), target_tokenizer.get_vocab(), sizes=sizes, name=auto_name or source.name)
    runtime = source.runtime(device)
    cache_bytes = drafter_cache_bytes(source, runtime, memory) if memory else UNPLANNED_BYTES
    worker = start_worker(runtime, thread, cache_bytes, loan, translator)
    span = worker or load_with_bar(runtime, range(source.shape.num_layers), "the drafter")
    return DraftModelSource(source, span, thread, target_vocab_size, auto_name, runtime, cache_bytes, loan, translator)
