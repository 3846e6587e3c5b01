"""The connection to a swarm and its single requests, on which the commands, the gateway and the SDK in `sdk/` are built."""

import asyncio
import logging
import math
import operator
import os
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Collection, Mapping, Sequence
from contextlib import AsyncExitStack, aclosing, asynccontextmanager, closing, nullcontext, suppress
from functools import partial
from typing import Self, Unpack

from dsd_client.processing.images.encoder import ImageEncoder
from dsd_client.processing.images.prompt import ImagePrompt
from dsd_client.processing.output.output_structure import OutputStructure
from dsd_client.processing.results import Chunk, PromptScores, Result, Token
from dsd_client.processing.target_model import TargetModel
from dsd_client.processing.token_cache import TokenCache
from dsd_client.swarm.arguments import (
    FUNCTION,
    TEXT,
    WHOLE,
    Request,
    RequestOptions,
    SessionOptions,
    conversation_options,
    raw_prompt,
    require,
    texts_of,
)
from dsd_client.swarm.config import ClientConfig
from dsd_client.swarm.conversation_options import (
    MAX_NEW_TOKENS,
    TIMEOUT_SECONDS,
    ConversationOptions,
    Schema,
    complete,
)
from dsd_client.swarm.deadline import Deadline
from dsd_client.swarm.drafters.auto import drafter_candidates, missing_drafter
from dsd_client.swarm.drafters.choice import choose_drafter, draft_model_in, name_of, sizing_for
from dsd_client.swarm.drafters.draft_cache import DraftCacheSource
from dsd_client.swarm.drafters.sizing import DrafterSizing
from dsd_client.swarm.forks import closed, opened, require_own
from dsd_client.swarm.open_request import OpenRequest
from dsd_client.swarm.peers.forgetting import forget_chats
from dsd_client.swarm.peers.peer_view import PeerView, Survey, survey
from dsd_client.swarm.peers.pipeline_costs import usable_head
from dsd_client.swarm.peers.pipeline_health import require_healthy_pipeline
from dsd_client.swarm.peers.swarm import Swarm
from dsd_client.swarm.peers.swarm_choice import SwarmChoice
from dsd_client.swarm.peers.swarm_listing import SwarmListing
from dsd_client.swarm.session.audit_checker import pipeline_without
from dsd_client.swarm.session.audited_stages import AuditedStages
from dsd_client.swarm.session.auditing import Auditor
from dsd_client.swarm.session.opening import SessionOpener
from dsd_client.swarm.session.output_stream import AnswerStream
from dsd_client.swarm.session.prefix_index import PrefixIndex
from dsd_client.swarm.session.retrial import Retrials
from dsd_client.swarm.session.scoring import PromptScorer
from dsd_client.swarm.session.waiting import RequestWait
from dsd_core.address import Address
from dsd_core.errors import DsdError, ErrorText, PromptTooLong, TimedOut, UsageError
from dsd_core.membership.record import PeerRecord
from dsd_core.network.banned_peers import StruckPeers
from dsd_core.planning.needs import SwarmModel
from dsd_core.speculation.drafting.contexts import Drafter
from dsd_core.speculation.prefix import packed
from dsd_core.speculation.sampling.target import Grammar
from dsd_core.speculation.schedules.warm_start import WarmStartCache
from dsd_core.system.caller_errors import as_usage_error
from dsd_core.system.tasks import TaskSet, cancel_all, run_shielded
from dsd_engine.drafters.local import DrafterSource
from dsd_engine.model.compute_thread import ComputeThread
from dsd_engine.model.interface import Model
from dsd_engine.weights.disk.sweeping import sweep_if_due

UNWINDING_SECONDS = 0.05
"""Seconds allowed for in-flight calls to release their closed connections."""
CONTEXT_PROBE_SECONDS = 3.0
"""Seconds that a question about the swarm waits. Routing waits 1 s for a silent peer, and may list the peers first."""
NOT_OPEN = ErrorText("the client is not open", "use `async with Client(...) as client`")
OTHER_LOOP = ErrorText(
    "this Client is connected on another event loop, which has not ended", "use SyncClient, which any thread may call"
)


def _log_wait(reason: str | None) -> None:
    if reason:
        logging.getLogger(__name__).warning("waiting: %s", reason)


class SwarmClient:
    """The internal client of a swarm. Entering `async with` loads the tokenizer and drafter and contacts the peers.

    `dsd_client.Client` wraps it for users. All methods raise subclasses of DsdError.
    """

    def __init__(self, config: ClientConfig) -> None:
        self.config = config
        join = config.join.split() if isinstance(config.join, str) else texts_of("join", config.join)
        with as_usage_error("data_dir or trust cannot be used"):
            self._choice = SwarmChoice(join, config.model, config.data_dir, config.insecure_loopback, config.trust)
        drafter = config.drafter
        self._drafts = os.path.abspath(os.path.expanduser(drafter)) if isinstance(drafter, os.PathLike) else drafter
        self._timeout = config.timeout or TIMEOUT_SECONDS
        self._absence_seconds = config.timeout or math.inf
        self._token_cache = TokenCache()
        self._process = os.getpid()
        self._swarm: Swarm | None = None
        self._opened: SessionOpener | None = None
        self._drafter: DrafterSource | Drafter | None = None
        self._sizing: DrafterSizing | None = None
        self._resizing = TaskSet()
        self._loop: asyncio.AbstractEventLoop | None = None
        self._cleanup: AsyncExitStack | None = None

    async def __aenter__(self) -> Self:
        self._process, self._loop, cleanup = os.getpid(), asyncio.get_running_loop(), AsyncExitStack()
        try:
            await self._open(cleanup)
        except BaseException:
            await run_shielded(cleanup.aclose())
            raise
        self._cleanup = cleanup
        return self

    async def __aexit__(self, kind: type[BaseException] | None = None, *_: object) -> None:
        if self._cleanup is None:
            return
        if asyncio.get_running_loop() is not self._loop:
            raise UsageError(OTHER_LOOP)
        cleanup, self._cleanup = self._cleanup, None
        self._token_cache = TokenCache()  # The next `async with` may find another model.
        try:
            if self._opened and self._opened.auditor and kind is not asyncio.CancelledError:
                await self._opened.auditor.finish()  # It is not shielded, so that Ctrl-C ends the wait.
        finally:
            await run_shielded(cleanup.aclose())

    async def _open(self, cleanup: AsyncExitStack) -> None:
        config = self.config
        opened(self)
        cleanup.callback(closed, self)
        models = await cleanup.enter_async_context(AsyncExitStack())  # Requests use them until the connections have closed.
        thread = models.enter_context(closing(ComputeThread("drafter")))  # Its job may wait for a worker until that is closed.
        swarm = self._swarm = self._choice.connect()
        cleanup.push_async_callback(swarm.close)
        prefixes = PrefixIndex.load(self._choice.data_dir, uses_disks=config.keep_on_disk) if config.keep else None
        model = await self._open_model(swarm)
        mmproj = None if config.mmproj is None else os.fspath(config.mmproj)
        images = ImageEncoder.of(model, mmproj, config.image_max_tokens)
        models.push_async_callback(asyncio.to_thread, images.close)
        if mmproj is not None:
            await asyncio.to_thread(images.projector)  # A wrong name is reported now, not at the first image.
        target = await asyncio.to_thread(TargetModel.of, model)
        models.push_async_callback(asyncio.to_thread, target.close)
        auditor = await self._start_auditor(swarm, target, cleanup) if config.audits else None
        self._context_length = await self._first_context_length(swarm, target)
        self._opened = SessionOpener(swarm, target, images, prefixes, auditor, self._timeout, self._absence_seconds)
        await asyncio.to_thread(sweep_if_due)  # A machine without a node has caches too.
        self._load_drafter = partial(
            choose_drafter, model=model, target=target, swarm=swarm, thread=thread, keep=config.keep,
            lasting=config.memory_of_answers,
        )  # fmt: skip
        self._drafter_candidates = partial(drafter_candidates, model, target.tokenizer)
        self._sizing_for = partial(sizing_for, model=model, target=target, swarm=swarm, thread=thread)
        await self._use_drafter(self._drafts)
        models.push_async_callback(self._unload_draft_model)

    async def _open_model(self, swarm: Swarm) -> Model:
        return await self._choice.open_model(swarm)

    async def _first_context_length(self, swarm: Swarm, target: TargetModel) -> int:
        """Return the context length, once any machine that has just left, and that the model needs, is back."""
        wait = RequestWait(swarm, target.shape, self._timeout, self._absence_seconds, _log_wait)
        return await wait.outlast(partial(swarm.advertised_context_length, target.shape))

    async def _start_auditor(self, swarm: Swarm, target: TargetModel, cleanup: AsyncExitStack) -> Auditor:
        audited = None if swarm.is_private else AuditedStages(self._choice.data_dir, target.shape.manifest_hash)
        disputes = None if self._choice.has_trust_list else swarm.disputes
        if disputes:
            disputes.restore(self._choice.data_dir, target.shape)
        auditor = Auditor(
            partial(pipeline_without, swarm, target.shape), self._choice.banned, StruckPeers(self._choice.data_dir),
            floor=self.config.audit_rate, arithmetic=target.arithmetic, exclusion_of=swarm.exclusion_of, audited=audited,
            disputes=disputes,
        )  # fmt: skip
        retrials = Retrials(auditor.arbiter, swarm, target)
        await retrials.retry_all()  # A command would not live to see a later one.
        cleanup.push_async_callback(cancel_all, [asyncio.create_task(auditor.run()), asyncio.create_task(retrials.run())])
        return auditor

    async def _use_drafter(self, drafter: str | Drafter | DrafterSource | None) -> None:
        sizing = await asyncio.to_thread(self._sizing_for, drafter)
        sized = await sizing.stored_choice() if sizing else ""
        self._drafter = await asyncio.to_thread(self._load_drafter, drafter, sized=sized)
        self._drafts, self._sizing = drafter, sizing
        if sizing and isinstance(self._drafter, DraftCacheSource):
            self._resizing.start(sizing.run(self._drafter, self._forget_warm_starts))

    def _forget_warm_starts(self) -> None:
        self._shared.warm_starts = WarmStartCache()  # They hold the costs and acceptance rates of the last drafter.

    async def _unload_draft_model(self) -> None:
        await cancel_all(list(self._resizing))
        if (loaded := draft_model_in(self._drafter)) and self._drafter is not self._drafts:  # The caller's own stays open.
            self._drafter = None
            await asyncio.to_thread(loaded.close)

    async def replace_drafter(self, drafter: str) -> None:
        """Let later sessions draft with `drafter`. A loaded draft model is unloaded first, so no session may be using it."""
        await self._unload_draft_model()
        await self._use_drafter(drafter)
        self._forget_warm_starts()

    async def missing_drafter(self) -> str:
        """Return the draft model that `drafter="auto"` would download, or "" if one is loaded, cached, or of no use."""
        if self.has_draft_model:
            return ""
        recommended = self._opener.swarm.roster.recommended_drafter(self.target.shape)
        return await asyncio.to_thread(lambda: missing_drafter(self._drafter_candidates(recommended)))

    @property
    def is_public(self) -> bool:
        """Whether anyone may add a node to the swarm. This needs no connection."""
        return self._choice.is_public

    @property
    def has_draft_model(self) -> bool:
        return draft_model_in(self._drafter) is not None

    @property
    def drafter_name(self) -> str:
        """The name of the loaded draft model, or else the kind of drafter, such as "recall" or "none"."""
        return name_of(self._drafter)

    @property
    def target(self) -> TargetModel:
        """The target's tokenizer and settings."""
        return self._shared.target

    @property
    def images(self) -> ImageEncoder:
        """The encoder that chat prompts with images are built with."""
        return self._shared.images

    async def takes_images(self) -> bool:
        """Return whether the model has a projector, without loading it. Otherwise a note takes the place of each image."""
        return await asyncio.to_thread(self.images.has_projector)

    @property
    def caches_prefixes(self) -> bool:
        """Whether the client asks the stages to keep its prompts in their prefix caches."""
        return self.config.keep

    def token_cache(self, caller: str) -> TokenCache:
        """Return the cache of a caller's tokenized messages. Without `keep`, it is a new one for each request."""
        return self._token_cache.of(caller) if self.config.keep else TokenCache()

    async def forget_chats(self, names: Sequence[str]) -> None:
        """Drop the prefixes, drafts and audits of the deleted chats with these `ChatKey.name`s, here and on the nodes."""
        if auditor := self._opener.auditor:
            auditor.forget_chats(names)
        if prefixes := self._opener.prefixes:
            prefixes.forget_chats(set(names))
        if isinstance(self._drafter, DraftCacheSource):
            self._drafter.forget_chats(names)
        await forget_chats(self._opener.swarm, names)

    async def pause(self) -> None:
        """Close all connections until `resume` is called, because gRPC cannot survive a fork with open connections."""
        if self._swarm is not None:
            await self._swarm.pause()
            await asyncio.sleep(UNWINDING_SECONDS)

    def resume(self) -> None:
        if self._swarm is not None:
            self._swarm.resume()

    async def peers(self) -> list[PeerView]:
        """Query every known peer of the model and return its status. Raise NoPeers if no seed was given or stored."""
        return list((await self.survey()).peers)

    async def survey(self) -> Survey:
        """Return `peers()` together with what keeps the swarm from serving the model, if anything."""
        return await survey(self._opener.swarm, self.target.shape)

    async def require_healthy(self) -> None:
        """Raise DsdError unless the stages of some pipeline pass their health checks. No node computes or wakes for this."""
        await require_healthy_pipeline(self._opener.swarm, self.target.shape)

    async def listing(self, *, follow: bool = False) -> SwarmListing:
        """Return the records of the model's nodes, and those that have left. No node is probed.

        With `follow`, one node is asked to report the next change, and until then such calls send nothing.
        """
        roster, shape = self._opener.swarm.roster, self.target.shape
        return await (roster.follow_model(shape) if follow else roster.listing_of(shape))

    async def drafter_nodes(self) -> list[PeerRecord]:
        """Ask a node for the records of up to 32 of the swarm's drafter nodes. The list is empty if none answers."""
        return await self._opener.swarm.roster.discovery.drafters()

    def peers_at(self, route: Sequence[str]) -> tuple[str, ...]:
        """Return the peer ids of a `Chunk.route`, since a node may have several addresses. An unknown address stays."""
        return tuple(self._shared.swarm.roster.peer_at(Address.parse(address)) or address for address in route)

    async def successor(self) -> SwarmModel | None:
        """Return the model that has replaced this client's as the swarm's default, or None. `Client(model=...)` takes it."""
        return await self._opener.swarm.roster.successor(self.target.shape)

    async def is_model_replaced(self) -> bool:
        """Return whether the swarm serves another model instead of this client's. Silent peers are not waited for."""
        with suppress(TimeoutError):
            async with asyncio.timeout(CONTEXT_PROBE_SECONDS):
                return await self._opener.swarm.roster.has_replaced(self.target.shape)
        return False

    async def has_draft_head(self) -> bool:
        """Return whether the best pipeline has a usable MTP or EAGLE-3 head. Raise DsdError if there is no pipeline."""
        return usable_head(await self._opener.pipeline()) is not None

    async def context_length(self) -> int:
        """Return the most tokens that a prompt and its completion may have together.

        This is the model's context length, or less if no pipeline can reserve that much KV cache for this client. It follows
        the swarm as nodes come and go. While there is no pipeline, or requests wait for a machine, it keeps its last value.
        """
        shape, swarm = self.target.shape, self._opener.swarm
        with suppress(DsdError, TimeoutError):
            async with asyncio.timeout(CONTEXT_PROBE_SECONDS):
                self._context_length = await swarm.advertised_context_length(shape)
        return self._context_length

    def outage_behind(self, error: PromptTooLong) -> DsdError | None:
        """Return the error to report instead, if the prompt would have fitted before a machine's absence."""
        usual = self._shared.swarm.usual_context
        is_outage = error.limit is not None and error.limit <= (error.prompt_tokens or 0) < usual.tokens
        return usual.refusal(error.limit or 0) if is_outage else None

    async def default_max_tokens(self, prompt_tokens: int) -> int:
        """Return the token limit for a completion whose request sets none.

        This is the rest of the context length. Raise DsdError if there is no pipeline.
        """
        with as_usage_error("prompt_tokens is no whole number"):
            operator.index(prompt_tokens)
        return await self._opener.default_max_tokens(prompt_tokens)

    async def stream(
        self,
        prompt: str | Sequence[int],
        *,
        max_new_tokens: int = MAX_NEW_TOKENS,
        stop: Sequence[str] = (),
        **options: Unpack[RequestOptions],
    ) -> AsyncGenerator[Chunk, None]:
        """Stream the completion of a raw prompt (text or token ids). A `stop` string ends it and is not included."""
        async with aclosing(self.complete(prompt, max_new_tokens, stop, options)) as items:
            async for item in items:
                if isinstance(item, Chunk):
                    yield item

    async def generate(
        self,
        prompt: str | Sequence[int],
        *,
        max_new_tokens: int = MAX_NEW_TOKENS,
        stop: Sequence[str] = (),
        **options: Unpack[RequestOptions],
    ) -> Result:
        """Return the full completion of a raw prompt (text or token ids)."""
        items = self.complete(prompt, max_new_tokens, stop, options)
        (result,) = [item async for item in items if isinstance(item, Result)]
        return result

    async def complete(
        self, prompt: str | Sequence[int], max_new_tokens: int, stop: Sequence[str], options: RequestOptions,
        deadline: Deadline | None = None,
    ) -> AsyncGenerator[Chunk | Result, None]:  # fmt: skip
        """Yield the chunks of a raw completion, and then its result. A running `deadline` replaces the option `timeout`."""
        request = Request.of(max_new_tokens, stop, options, self.target.sampling)
        limit, deadline = request.max_new_tokens or MAX_NEW_TOKENS, deadline or Deadline(request.timeout)
        opening = self.open_request(raw_prompt(prompt), max_new_tokens=limit, stop=request.stop, **request.options)
        async with AsyncExitStack() as session:
            running = await deadline.wait(partial(session.enter_async_context, opening))
            tokens: list[Token] = []
            try:
                while chunk := await deadline.wait(lambda: anext(running, None)):
                    tokens += chunk.tokens
                    yield chunk
            except TimedOut as error:
                error.text = error.text or "".join(token.text for token in tokens)
                error.token_ids = error.token_ids or tuple(token.id for token in tokens)
                raise
            yield running.result

    async def score(
        self,
        prompt: str | Sequence[int],
        *,
        logprobs: int = 0,
        start: int = 1,
        caller: str = "",
        on_prefill: Callable[[int, int], None] | None = None,
        on_wait: Callable[[str | None], None] | None = None,
    ) -> PromptScores:
        """Return the log-probability and the `logprobs` likeliest alternatives of each prompt token from index `start` on.

        Nothing is generated. Tokens before `start` may come from the prefix cache, and the prompt enters it.
        """
        require(WHOLE, logprobs=logprobs, start=start)
        require(TEXT, caller=caller)
        require(FUNCTION, on_prefill=on_prefill, on_wait=on_wait)
        tokens = await self._opener.tokens(raw_prompt(prompt))
        with as_usage_error("logprobs, start or caller cannot be used"):
            caller.encode()
            scorer = PromptScorer(tokens, logprobs=logprobs, start=start, timeout=self._timeout, on_prefill=on_prefill)
        swarm, shape = self._opener.swarm, self.target.shape
        wait = RequestWait(swarm, shape, self._timeout, self._absence_seconds, on_wait, caller)
        return await scorer.run(swarm, shape, wait, self._opener.prefixes_of(caller))

    @asynccontextmanager
    async def open_request(
        self,
        prompt: str | Sequence[int],
        *,
        max_new_tokens: int = MAX_NEW_TOKENS,
        stop: Sequence[str] = (),
        marks: Collection[int] = (),
        structure: OutputStructure | None = None,
        settings: Mapping[str, int] | None = None,
        at_once: bool = True,
        **options: Unpack[ConversationOptions],
    ) -> AsyncIterator[OpenRequest]:
        """Run one prompt (text or token ids) in its own session. `AnswerStream.ask` and `conversation` describe the rest."""
        tokens = prompt if isinstance(prompt, ImagePrompt) else await self._opener.tokens(prompt)
        positions, answer_at = len(tokens) + max_new_tokens, len(tokens)
        async with (
            self.conversation(
                positions=positions, at_once=at_once, answer_at=answer_at, beginning=tokens, **options
            ) as answers,
            aclosing(
                answers.ask(
                    tokens, max_new_tokens=max_new_tokens, stop=stop, marks=marks, structure=structure, settings=settings
                )
            ) as chunks,
        ):
            yield OpenRequest(chunks, answers)

    @asynccontextmanager
    async def conversation(
        self,
        *,
        positions: int,
        at_once: bool = False,
        answer_at: int | None = None,
        beginning: Sequence[int] = (),
        **options: Unpack[SessionOptions],
    ) -> AsyncIterator[AnswerStream]:
        """Open a session for repeated requests, with a context length of `positions` tokens.

        With `at_once`, the first request does not wait for the stages to reserve KV cache, and any refusal is raised by that
        request. `beginning` is the first prompt, if known, and is looked up in the stages' prefix caches.

        Schemas, grammars, and frequency and presence penalties apply to one completion, whose prompt length is `answer_at`.
        """
        require(WHOLE, positions=positions, answer_at=answer_at)
        with as_usage_error("positions or beginning cannot be used"):
            operator.index(positions)
            packed(beginning)
        given = complete(conversation_options(options, self.target.sampling))
        with self._sizing.session() if self._sizing else nullcontext():
            async with self._opener.open(given, self._drafter, positions, at_once, answer_at, beginning) as answers:
                yield answers

    async def compile_constraint(
        self, *, schema: Schema | None = None, grammar: str | None = None
    ) -> Grammar | None:
        """Compile `schema` or `grammar` for constrained decoding. Raise UsageError naming any unsupported part."""
        require(TEXT, grammar=grammar)
        return await self._opener.compile_constraint(schema, grammar)

    @property
    def _shared(self) -> SessionOpener:
        require_own(self._process)
        if self._opened is None:
            raise UsageError(NOT_OPEN)
        return self._opened

    @property
    def _opener(self) -> SessionOpener:
        """The opener, for a call on the event loop that opened the client. gRPC's connections work on no other."""
        shared = self._shared
        if self._loop is not asyncio.get_running_loop():
            raise UsageError(OTHER_LOOP)
        return shared
