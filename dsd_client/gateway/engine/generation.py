"""Runs the completions of one request, one swarm session per choice, and merges their events in order of arrival."""

import asyncio
from collections.abc import AsyncGenerator, Hashable, Iterator, Mapping, Sequence
from contextlib import aclosing, suppress
from dataclasses import dataclass, field, replace
from functools import partial

from dsd_client.chat.request import PreparedPrompt
from dsd_client.chat.turn import TurnDelta, TurnFinished, run_turn
from dsd_client.gateway.engine.admission import Admission, Turn
from dsd_client.gateway.models.score_cache import ScoreCache
from dsd_client.gateway.models.served_model import ServedModel
from dsd_client.gateway.protocol.events import (
    ChunkEvent,
    CompletionEvent,
    Encoding,
    Finished,
    IdleEvent,
    Prefilling,
    Stalled,
    Started,
)
from dsd_client.processing.output.answer_reserve import answer_warnings
from dsd_client.processing.output.output_format import OutputFormat
from dsd_client.processing.results import Chunk, PromptScores, Result
from dsd_client.swarm.client import SwarmClient
from dsd_client.swarm.conversation_options import ConversationOptions
from dsd_client.swarm.session.queueing import position_text
from dsd_core.errors import DsdError, OutOfCapacity
from dsd_core.speculation.events import FinishReason

MAX_QUEUED_EVENTS = 64
"""Capacity of a request's event queue. A slow reader applies backpressure to the sessions."""
KEEP_ALIVE_SECONDS = 9.0
"""Seconds without a write after which a keep-alive is sent, so that no stream is silent for more than 10 s."""
PROGRESS_SECONDS = 1.0
"""The shortest interval between two reports of prefill progress."""
MIN_SHARED_PREFILL = 16
"""The shortest prompt whose further choices wait to reuse the first one's prefill. Waiting costs them a round trip."""


@dataclass(frozen=True, slots=True)
class GenerationRequest:
    """A tokenised request: the prompts and the settings that all choices share. The seed is in `options["sampling"]`."""

    prompts: Sequence[Sequence[int]]
    choices: int
    """Number of completions per prompt."""
    max_new_tokens: int
    """Maximum number of tokens per completion. With 0, the prompts are only prefilled."""
    stop: Sequence[str]
    options: ConversationOptions
    min_new_tokens: int | None = None
    """The lowest value to which `max_new_tokens` may be reduced if the stages lack KV capacity. None forbids reducing it."""
    prepared: PreparedPrompt = field(default_factory=lambda: PreparedPrompt(()))
    """The output structure, marks and settings that all `prompts` share."""
    is_chat: bool = False
    prompt_logprobs: int | None = None
    """Number of top log-probabilities to report per prompt token, or None if the prompts are not scored."""
    context_length: int = 0
    """The context length, in tokens, for which the request was prepared."""
    reports_encoding: bool = False
    """Whether the encoding of images yields events. They open a stream before the stages may refuse it with a status."""
    prepared_for: ServedModel | None = None
    truncated: Mapping[str, int] = field(default_factory=dict)
    """The numbers of `messages`, `images`, `files` and `tokens` that were cut from the input, and of messages that lost their
    `reasoning`, where there were any."""
    warnings: Sequence[str] = ()
    """The warnings about unread parts of the request's files."""
    sender: Hashable = None
    """The request's sender. Senders take turns in the gateway's queue."""

    @property
    def model(self) -> ServedModel:
        """The model whose tokens the prompts are."""
        assert self.prepared_for is not None
        return self.prepared_for

    @property
    def answers(self) -> int:
        return len(self.prompts) * self.choices

    @property
    def output_format(self) -> OutputFormat:
        return self.prepared.structure.form


class CompletionGroup:
    """The completions of one request, of which `concurrency` run at a time; None runs all at once.

    Leaving its `async with` block cancels unfinished ones on every stage.
    """

    def __init__(
        self,
        client: SwarmClient,
        admission: Admission,
        question: GenerationRequest,
        concurrency: int | None = None,
        score_cache: ScoreCache | None = None,
    ) -> None:
        self._score_cache = score_cache or ScoreCache(client)
        self._client = client
        self._admission = admission
        self._request = question
        self._concurrency = concurrency or question.answers
        self._events: asyncio.Queue[CompletionEvent | Exception] = asyncio.Queue(MAX_QUEUED_EVENTS)
        self._tasks: list[asyncio.Task[None]] = []
        self._is_cancelled = False
        self._prefilled = [asyncio.Event() for _ in question.prompts]
        self._scores: dict[int, PromptScores] = {}
        """The scores of each prompt, by its index."""
        self._running: set[int] = set()
        self._has_output: set[int] = set()
        self._one_finished = asyncio.Event()
        self._reported_at: float | None = None
        self._is_encoding = self._has_explained_encoding = False
        self._slow_encoding = ""
        """The reason why the CPU has encoded the request's images, if it has."""
        self._positions: dict[int, int] = {}
        """The position of each completion that waits in a queue."""
        self._turns: dict[int, Turn] = {}
        self._silent_since = asyncio.get_running_loop().time()

    async def __aenter__(self) -> "CompletionGroup":
        indices = iter(range(self._request.answers))
        self._tasks = [asyncio.create_task(self._work(indices)) for _ in range(self._concurrency)]
        return self

    async def __aexit__(self, *_: object) -> None:
        self._cancel()
        await asyncio.wait(self._tasks)

    @property
    def has_started(self) -> bool:
        """Whether the stages have accepted one of the completions."""
        return self._reported_at is not None or bool(self._has_output)

    async def events(self) -> AsyncGenerator[CompletionEvent, None]:
        """Yield events until all completions have finished. Raises the error of the first one that fails."""
        unfinished = self._request.answers
        while unfinished:
            event = await self._next_event()
            if isinstance(event, Exception):
                raise event
            unfinished -= isinstance(event, Finished)
            yield event

    def note_write(self, at: float | None = None) -> None:
        """Time the next IdleEvent from now, or from `at`. Other events do not, since a writer may send nothing for them."""
        self._silent_since = asyncio.get_running_loop().time() if at is None else at

    def interrupt(self, error: DsdError) -> None:
        """Cancel all completions, discard pending events, and make `events` raise `error`."""
        self._cancel()
        while not self._events.empty():
            self._events.get_nowait()
        self._events.put_nowait(error)

    def _cancel(self) -> None:
        """Cancel the tasks at most once, because a second cancellation would interrupt the closing of their sessions.

        A task's own cancellation state cannot replace the flag: a timeout that has just expired inside the task also sets it,
        and the task then continues.
        """
        if not self._is_cancelled:
            self._is_cancelled = True
            for task in self._tasks:
                task.cancel()

    async def _next_event(self) -> CompletionEvent | Exception:
        now = asyncio.get_running_loop().time
        event: CompletionEvent | Exception | None = None
        while event is None:
            if (left := self._silent_since + KEEP_ALIVE_SECONDS - now()) <= 0:
                self.note_write()
                event = self._keep_alive()
                break
            with suppress(TimeoutError):
                async with asyncio.timeout(left):
                    event = await self._events.get()
        return event

    def _keep_alive(self) -> IdleEvent | Stalled:
        """Say why a stream is silent, if the CPU encodes its images and it gets no events of that."""
        slowness = self._client.images.slowness if self._is_encoding else ""
        if not slowness or self._request.reports_encoding:
            return IdleEvent()
        self._has_explained_encoding = True
        return Stalled(slowness)

    def _report_prefill(self, done: int, total: int) -> None:
        now, before = asyncio.get_running_loop().time(), self._reported_at
        if (before is None or now - before >= PROGRESS_SECONDS) and not self._events.full():
            self._reported_at = now
            self._events.put_nowait(Started() if before is None else Prefilling(done, total))

    def _report_encoding(self, done: int, total: int) -> None:
        self._is_encoding, self._slow_encoding = done < total, self._client.images.slowness
        if self._events.full():
            return
        if self._request.reports_encoding:
            self._events.put_nowait(Encoding(done, total, self._slow_encoding))
        elif self._has_explained_encoding and not self._is_encoding:
            self._events.put_nowait(Stalled(None))

    def _report_wait(self, index: int, reason: str | None) -> None:
        self._turns[index].on_wait(reason)
        if not self._events.full():
            self._events.put_nowait(Stalled(reason))

    def _report_position(self, index: int, position: int | None) -> None:
        """Report the best position of the request's completions, when it changes."""
        before = min(self._positions.values(), default=None)
        self._positions.pop(index, None)
        if position is not None:
            self._positions[index] = position
        if (best := min(self._positions.values(), default=None)) != before and not self._events.full():
            self._events.put_nowait(Stalled(position_text(best) if best else None, best))

    async def _work(self, indices: Iterator[int]) -> None:
        """Run one completion after another, taking them from an iterator that all workers share."""
        try:
            for index in indices:
                prompt, choice = divmod(index, self._request.choices)
                is_scored = self._request.prompt_logprobs is not None
                if choice > 0 and (is_scored or len(self._request.prompts[prompt]) >= MIN_SHARED_PREFILL):
                    await self._prefilled[prompt].wait()  # If the first choice fails instead, the whole request ends.
                finished = await self._complete_in_turn(index)
                warnings = await self._warnings(finished.result)
                await self._events.put(replace(finished, truncated=self._request.truncated, warnings=warnings))
        except Exception as error:  # Unexpected errors must reach the reader too, or it would wait forever.
            await self._events.put(error)

    async def _warnings(self, result: Result) -> tuple[str, ...]:
        request = self._request
        warnings = (*request.warnings, *filter(None, [self._slow_encoding]))
        if request.is_chat:
            warnings += await asyncio.to_thread(answer_warnings, request.prepared.structure, result)
        return warnings

    async def _complete_in_turn(self, index: int) -> Finished:
        """Run a completion. If the stages are full while others of this request run, retry once one of those has finished."""
        while True:
            one_finished = self._one_finished
            async with self._admission.turn(partial(self._report_position, index), self._request.sender) as self._turns[index]:
                self._running.add(index)
                try:
                    finished = await self._complete(index)
                    break
                except OutOfCapacity as full:
                    is_alone = self._running == {index} and not one_finished.is_set()
                    # All that have waited for a machine go on at once, and may overflow its queue. They take another turn.
                    may_retry = not is_alone or self._turns[index].has_waited()
                    if not may_retry or full.retry_after is None or index in self._has_output:
                        raise
                finally:
                    self._running.remove(index)
            if not is_alone:
                await one_finished.wait()
        self._one_finished.set()
        self._one_finished = asyncio.Event()
        return finished

    async def _complete(self, index: int) -> Finished:
        request, prompt = self._request, index // self._request.choices
        if request.prompt_logprobs is None:
            return await self._generate(index)
        if prompt not in self._scores:
            self._scores[prompt] = await self._score_cache.score(
                request.prompts[prompt],
                logprobs=request.prompt_logprobs,
                caller=request.options.get("caller", ""),
                on_prefill=self._report_prefill,
                on_wait=partial(self._report_wait, index),
            )
        scores = self._scores[prompt]
        if request.max_new_tokens == 0:
            await self._emit(index, TurnDelta(Chunk((), scores.route)))
            return Finished(index, scores.as_result(), scores.route, scores)
        finished = await self._generate(index)
        # Generation finds the prompt in the prefix cache only because scoring has just put it there.
        stats = replace(finished.result.stats, cached_tokens=scores.cached_tokens)
        return replace(finished, result=replace(finished.result, stats=stats), scores=scores)

    async def _generate(self, index: int) -> Finished:
        request = self._request
        prompt, choice = divmod(index, request.choices)
        options: ConversationOptions = {
            **request.options,
            "choice_index": choice,
            "on_prefill": self._report_prefill,
            "on_encode": self._report_encoding,
            "on_wait": partial(self._report_wait, index),
            "on_queue": self._turns[index].on_queue,
        }
        only_prefills = request.max_new_tokens == 0
        turn = run_turn(
            self._client,
            replace(request.prepared, prompt=request.prompts[prompt]),
            options,
            max_new_tokens=request.max_new_tokens or 1,  # A prefill always yields a token.
            min_new_tokens=request.min_new_tokens,
            stop=request.stop,
        )
        route: Sequence[str] = ()
        async with aclosing(turn) as events:
            async for event in events:
                match event:
                    case TurnDelta():
                        route = event.chunk.route
                        await self._emit(index, TurnDelta(Chunk((), route)) if only_prefills else event)
                    case TurnFinished(result) if only_prefills:
                        finished = Finished(index, _without_tokens(result), route)
                    case TurnFinished(result, output):
                        finished = Finished(index, result, route, output=output)
        return finished

    async def _emit(self, index: int, delta: TurnDelta) -> None:
        """Queue a chunk. A completion's first one carries the prompt's scores, and releases the prompt's other choices."""
        prompt = index // self._request.choices
        scores = None if index in self._has_output else self._scores.get(prompt)
        self._has_output.add(index)
        self._prefilled[prompt].set()
        await self._events.put(ChunkEvent(index, delta, scores))


def _without_tokens(result: Result) -> Result:
    stats = replace(result.stats, new_tokens=0, accepted=0, recovered=0, bonus=0, rejections=0, tokens_per_second=0.0)
    return Result((), "", FinishReason.LENGTH, replace(stats, decode_tokens_per_second=0.0))
