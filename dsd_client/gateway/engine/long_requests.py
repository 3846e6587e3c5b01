"""A queue in which long requests are prepared one at a time, which leaves threads and a tokenizer to the short ones."""

import asyncio
from collections.abc import Awaitable, Callable
from typing import NoReturn, TypeVar

from dsd_client.gateway.config import MAX_ADMITTED
from dsd_client.gateway.protocol.inference import Chat, InferenceRequest, Infill, RawPrompts
from dsd_core.errors import DsdError, ErrorText, OutOfCapacity
from dsd_core.system.tasks import first_of

MAX_SHORT_CHARACTERS = 32 << 10
"""The longest request that is prepared at once, in characters. That takes some tens of milliseconds."""
ITEM_CHARACTERS = 100
"""The characters of text that cost as much to prepare as one more message, tool, prompt or file."""
OVERSIZED_BYTES_PER_TOKEN = 5
"""Text with more bytes than this per token of context is likely to exceed it by far. A token has about four."""
MAX_WAITING = MAX_ADMITTED
"""The most requests in a queue: as many as a gateway with the default limits admits."""
RETRY_SECONDS = 2.0
"""The retry delay for a request that finds the queue full. Several places have become free by then."""

Result = TypeVar("Result")


def has_images(request: InferenceRequest) -> bool:
    return isinstance(request.prompt, Chat) and any(message.has_images for message in request.prompt.messages)


def is_long(request: InferenceRequest) -> bool:
    """Return whether preparing `request` takes long enough for other requests to notice."""
    match request.prompt:
        case Chat() as chat:
            items = len(chat.messages) + len(chat.tools.told)
            lengths = (len(message.text) for message in chat.messages)
        case RawPrompts() as raw:
            items = len(raw.prompts)
            lengths = (len(prompt) for prompt in raw.prompts)
        case Infill() as infill:
            items = len(infill.prefixes) + len(infill.files)
            shared = len(infill.suffix) + sum(len(text) for _, text in infill.files)
            lengths = (len(prefix) + shared for prefix in infill.prefixes)
    budget = MAX_SHORT_CHARACTERS - items * ITEM_CHARACTERS
    return budget < 0 or sum(lengths) > budget


def is_likely_oversized(chat: Chat, context: int) -> bool:
    """Guess from its size whether a chat far exceeds `context`. The work is bounded by `context`."""
    budget = OVERSIZED_BYTES_PER_TOKEN * context
    for message in chat.messages:
        budget -= len(message.text[: budget + 1].encode(errors="surrogatepass"))
        if budget < 0:
            return True
    return False


class SerialQueue:
    """Runs jobs one at a time, in the order of their arrival."""

    def __init__(self) -> None:
        self._turn = asyncio.Lock()
        self._jobs = 0
        self._interrupted = asyncio.Event()
        self._error = DsdError()

    async def run(self, job: Callable[[], Awaitable[Result]]) -> Result:
        """Wait for the earlier jobs, and return the result of `job`. Raises OutOfCapacity if the queue is full."""
        if self._jobs >= MAX_WAITING:
            message = ErrorText(f"{self._jobs} long prompts are waiting to be tokenized", "try again later")
            raise OutOfCapacity(message, retry_after=RETRY_SECONDS)
        self._jobs += 1
        try:
            return await first_of(self._in_turn(job), self._interruption())
        finally:
            self._jobs -= 1

    def interrupt(self, error: DsdError) -> None:
        """Make all present and later jobs raise `error`."""
        self._error = error
        self._interrupted.set()

    async def _in_turn(self, job: Callable[[], Awaitable[Result]]) -> Result:
        async with self._turn:
            return await job()

    async def _interruption(self) -> NoReturn:
        await self._interrupted.wait()
        raise self._error


class Queues:
    """A gateway's queues, which all of its models share."""

    def __init__(self) -> None:
        self.long = SerialQueue()
        self.oversized = SerialQueue()
        """The queue for texts that a caller wants tokenized whole, although they far exceed the context length."""
        self.images = SerialQueue()
        """The queue for chats with images. The first one loads the projector, for which long texts should not wait."""

    async def run(self, request: InferenceRequest, job: Callable[[], Awaitable[Result]]) -> Result:
        """Return the result of `job`, which prepares `request`: in its queue, or at once if it is short."""
        queue = self.images if has_images(request) else self.long if is_long(request) else None
        return await (queue.run(job) if queue else job())

    def interrupt(self, error: DsdError) -> None:
        """Make all long requests raise `error`, including those that are being tokenized."""
        for queue in (self.long, self.oversized, self.images):
            queue.interrupt(error)
