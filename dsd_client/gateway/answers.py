"""Runs the completions of one request, one swarm session per choice, and merges their events in order of arrival."""

import asyncio
from collections.abc import AsyncGenerator, Sequence
from dataclasses import dataclass

from dsd_client.capacity import reduced_capacity
from dsd_client.chat.output_structure import OutputStructure
from dsd_client.client import Client, ConversationOptions
from dsd_client.gateway.admission import Admission
from dsd_client.results import Chunk, Result
from dsd_core.errors import DsdError, OutOfCapacity

MAX_QUEUED_EVENTS = 64
"""Capacity of a request's event queue. A slow reader applies backpressure to the sessions."""
KEEP_ALIVE_SECONDS = 10.0
"""Seconds without an event after which a keep-alive is sent."""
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
    stop: Sequence[str]
    options: ConversationOptions
    enough_tokens: int | None = None
    """The lowest value to which `max_new_tokens` may be reduced if the stages lack KV capacity. None forbids reducing it."""
    marks: frozenset[int] = frozenset()
    """Ids of the special tokens that are kept in the output text."""
    structure: OutputStructure | None = None

    @property
    def answers(self) -> int:
        return len(self.prompts) * self.choices


@dataclass(frozen=True, slots=True)
class ChunkEvent:
    """A new chunk of the completion with this index."""

    index: int
    chunk: Chunk


@dataclass(frozen=True, slots=True)
class Finished:
    """The final result of the completion with this index, and the stages that served it."""

    index: int
    result: Result
    route: Sequence[str]


@dataclass(frozen=True, slots=True)
class IdleEvent:
    """No event arrived for `KEEP_ALIVE_SECONDS`, so a stream should send a keep-alive."""


@dataclass(frozen=True, slots=True)
class Started:
    """The stages have accepted the request."""


@dataclass(frozen=True, slots=True)
class Prefilling:
    """`done` of a prompt's `total` tokens have been prefilled."""

    done: int
    total: int


CompletionEvent = ChunkEvent | Finished | IdleEvent | Started | Prefilling


class CompletionGroup:
    """The concurrent completions of one request. Leaving its `async with` block cancels unfinished ones on every stage."""

    def __init__(self, client: Client, admission: Admission, question: GenerationRequest) -> None:
        self._client = client
        self._admission = admission
        self._question = question
        self._events: asyncio.Queue[CompletionEvent | Exception] = asyncio.Queue(MAX_QUEUED_EVENTS)
        self._tasks: list[asyncio.Task[None]] = []
        self._is_cancelled = False
        self._prefilled = [asyncio.Event() for _ in question.prompts]
        self._reported_at: float | None = None

    async def __aenter__(self) -> "CompletionGroup":
        self._tasks = [asyncio.create_task(self._run_choice(index)) for index in range(self._question.answers)]
        return self

    async def __aexit__(self, *_: object) -> None:
        self._cancel()
        await asyncio.wait(self._tasks)

    async def events(self) -> AsyncGenerator[CompletionEvent, None]:
        """Yield events until all completions have finished. Raises the error of the first one that fails."""
        unfinished = self._question.answers
        while unfinished:
            event = await self._next_event()
            if isinstance(event, Exception):
                raise event
            unfinished -= isinstance(event, Finished)
            yield event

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
        try:
            async with asyncio.timeout(KEEP_ALIVE_SECONDS):
                return await self._events.get()
        except TimeoutError:
            return IdleEvent()

    def _report_prefill(self, done: int, total: int) -> None:
        now, before = asyncio.get_running_loop().time(), self._reported_at
        if (before is None or now - before >= PROGRESS_SECONDS) and not self._events.full():
            self._reported_at = now
            self._events.put_nowait(Started() if before is None else Prefilling(done, total))

    async def _run_choice(self, index: int) -> None:
        prompt, choice = divmod(index, self._question.choices)
        if choice > 0 and len(self._question.prompts[prompt]) >= MIN_SHARED_PREFILL:
            await self._prefilled[prompt].wait()  # If the first choice fails instead, the whole request ends.
        try:
            async with self._admission.turn():
                await self._generate(index)
        except Exception as error:  # Unexpected errors must reach the reader too, or it would wait forever.
            await self._events.put(error)

    async def _generate(self, index: int) -> None:
        """Generate one completion, lowering its token limit if the stages could never provide enough KV capacity."""
        limit = self._question.max_new_tokens
        enough = self._question.enough_tokens or limit
        prompt_tokens = max(map(len, self._question.prompts))
        if limit > enough and prompt_tokens + limit >= self._client.target.shape.max_positions:  # effectively unlimited
            limit = max(enough, await self._client.default_max_tokens(prompt_tokens))
        while True:
            try:
                return await self._generate_up_to(index, limit)
            except OutOfCapacity as full:
                limit = reduced_capacity(full, limit, enough)

    async def _generate_up_to(self, index: int, max_new_tokens: int) -> None:
        question = self._question
        prompt = question.prompts[index // question.choices]
        options: ConversationOptions = {**question.options, "choice_index": index % question.choices}
        options["on_prefill"] = self._report_prefill
        route: Sequence[str] = ()
        async with self._client.question(
            prompt,
            max_new_tokens=max_new_tokens,
            stop=question.stop,
            marks=question.marks,
            structure=question.structure,
            **options,
        ) as (chunks, answers):
            async for chunk in chunks:
                self._prefilled[index // question.choices].set()
                route = chunk.route
                await self._events.put(ChunkEvent(index, chunk))
            finished = Finished(index, answers.result, route)
        await self._events.put(finished)
