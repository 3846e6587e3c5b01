"""The answers to one request: a session of the swarm for each choice, and what they say in the order in which it comes."""

import asyncio
from collections.abc import AsyncGenerator, Sequence
from dataclasses import dataclass

from dsd_client.chat.output_structure import OutputStructure
from dsd_client.client import Client, ConversationOptions
from dsd_client.gateway.admission import Admission
from dsd_client.less_room import less_room
from dsd_client.results import Chunk, Result
from dsd_core.errors import DsdError, OutOfCapacity

EVENTS = 64
"""The most events that wait for the reader. A slow one slows the sessions down."""
QUIET_SECONDS = 10.0
"""Seconds without an event after which the reader is sent a sign of life."""
PROGRESS_SECONDS = 1.0
"""The shortest interval between two reports of prefill progress."""
MIN_SHARED_PREFILL = 16
"""The shortest prompt whose further choices wait to reuse the first one's prefill. Waiting costs them a round trip."""


@dataclass(frozen=True, slots=True)
class Question:
    """What every choice of a request has in common. `options.sampling` has its seed."""

    prompts: Sequence[Sequence[int]]
    choices: int
    """Answers to each prompt."""
    max_new_tokens: int
    stop: Sequence[str]
    options: ConversationOptions
    enough_tokens: int | None = None
    """What an answer is cut down to where the stages have no room for longer ones; None: it is not."""
    marks: frozenset[int] = frozenset()
    """Special tokens that are part of the answer's text."""
    structure: OutputStructure | None = None

    @property
    def answers(self) -> int:
        return len(self.prompts) * self.choices


@dataclass(frozen=True, slots=True)
class Said:
    """A part of the answer with this index."""

    index: int
    chunk: Chunk


@dataclass(frozen=True, slots=True)
class Finished:
    """An answer is complete."""

    index: int
    result: Result
    route: Sequence[str]


@dataclass(frozen=True, slots=True)
class Quiet:
    """Nothing was said for a while: the reader may want to tell whoever listens that it is still there."""


@dataclass(frozen=True, slots=True)
class Started:
    """The stages have accepted the request."""


@dataclass(frozen=True, slots=True)
class Prefilling:
    """`done` of a prompt's `total` tokens have been prefilled."""

    done: int
    total: int


AnswerEvent = Said | Finished | Quiet | Started | Prefilling


class Answers:
    """All answers to a question, side by side. Use `async with`: leaving it ends those that still run, at every stage."""

    def __init__(self, client: Client, admission: Admission, question: Question) -> None:
        self._client = client
        self._admission = admission
        self._question = question
        self._events: asyncio.Queue[AnswerEvent | Exception] = asyncio.Queue(EVENTS)
        self._answering: list[asyncio.Task[None]] = []
        self._is_cancelled = False
        self._prefilled = [asyncio.Event() for _ in question.prompts]
        self._reported_at: float | None = None

    async def __aenter__(self) -> "Answers":
        self._answering = [asyncio.create_task(self._answer(index)) for index in range(self._question.answers)]
        return self

    async def __aexit__(self, *_: object) -> None:
        self._cancel()
        await asyncio.wait(self._answering)

    async def events(self) -> AsyncGenerator[AnswerEvent, None]:
        """Until the last answer has finished. Raises the DsdError that ended one of them."""
        unfinished = self._question.answers
        while unfinished:
            event = await self._next_event()
            if isinstance(event, Exception):
                raise event
            unfinished -= isinstance(event, Finished)
            yield event

    def interrupt(self, error: DsdError) -> None:
        """End all of them here, with this error."""
        self._cancel()
        while not self._events.empty():
            self._events.get_nowait()
        self._events.put_nowait(error)

    def _cancel(self) -> None:
        """Once: a session that is being closed must not be kept from it. Whether a task was cancelled is no sign of that: a
        timeout that has just expired in it has done so too, and then it goes on."""
        if not self._is_cancelled:
            self._is_cancelled = True
            for task in self._answering:
                task.cancel()

    async def _next_event(self) -> AnswerEvent | Exception:
        try:
            async with asyncio.timeout(QUIET_SECONDS):
                return await self._events.get()
        except TimeoutError:
            return Quiet()

    def _report_prefill(self, done: int, total: int) -> None:
        now, before = asyncio.get_running_loop().time(), self._reported_at
        if (before is None or now - before >= PROGRESS_SECONDS) and not self._events.full():
            self._reported_at = now
            self._events.put_nowait(Started() if before is None else Prefilling(done, total))

    async def _answer(self, index: int) -> None:
        prompt, choice = divmod(index, self._question.choices)
        if choice > 0 and len(self._question.prompts[prompt]) >= MIN_SHARED_PREFILL:
            await self._prefilled[prompt].wait()  # If the first choice fails instead, the whole request ends.
        try:
            async with self._admission.turn():
                await self._ask(index)
        except Exception as error:  # a bug too must reach whoever waits for the answer
            await self._events.put(error)

    async def _ask(self, index: int) -> None:
        """The limit is an upper bound: where no stage would ever have the room for it, less is asked for."""
        most, enough = self._question.max_new_tokens, self._question.enough_tokens or self._question.max_new_tokens
        prompt_tokens = max(map(len, self._question.prompts))
        if most > enough and prompt_tokens + most >= self._client.target.shape.max_positions:  # as good as no limit
            most = max(enough, await self._client.answer_room(prompt_tokens))
        while True:
            try:
                return await self._ask_for(index, most)
            except OutOfCapacity as full:
                most = less_room(full, most, enough)

    async def _ask_for(self, index: int, max_new_tokens: int) -> None:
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
                await self._events.put(Said(index, chunk))
            finished = Finished(index, answers.result, route)
        await self._events.put(finished)
