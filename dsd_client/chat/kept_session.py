"""A session that stays open between the turns of one chat, so that a turn sends only its new tokens."""

import asyncio
from collections.abc import AsyncIterator, Sequence
from contextlib import AsyncExitStack, aclosing, asynccontextmanager

from dsd_client.chat.request import PreparedPrompt
from dsd_client.chat.reservation import Reservation, first_reservation
from dsd_client.processing.images.prompt import Tile, tiles_of
from dsd_client.swarm.capacity import prompt_too_long
from dsd_client.swarm.client import SwarmClient
from dsd_client.swarm.conversation_options import ConversationOptions
from dsd_client.swarm.open_request import OpenRequest
from dsd_client.swarm.session.output_stream import AnswerStream
from dsd_core.errors import DsdError, PromptTooLong, UsageError
from dsd_core.speculation.sampling.sampling import SamplingParams

INITIAL_CONTEXT_TOKENS = 4096
"""Initial context length of a session, in tokens, when completions have a token limit.

A conversation that outgrows it moves to a larger session. It starts small because KV capacity reserved for one session is
unavailable to others.
"""
MIN_FREE_TOKENS = 2048
"""Free tokens that a session needs to be reused for a completion without a limit. Few completions are longer."""


class KeptSession:
    """Opens a new session only if a turn has other options or images than the last, or does not fit.

    The new one gets the earlier turns from the prefix cache. The owner calls `close` at the end.
    """

    def __init__(self, client: SwarmClient) -> None:
        self._client = client
        self._cleanup = AsyncExitStack()
        self._answers: AnswerStream | None = None
        self._fixed: tuple[ConversationOptions, tuple[Tile, ...]] | None = None
        """The options and images of the latest session, which cannot change them."""
        self.positions = 0
        """The context length of the latest session, in tokens."""
        self.context_length = 0
        """The swarm's context length when the session was last sized, in tokens."""

    async def close(self) -> None:
        self._answers = None
        await self._cleanup.aclose()

    async def reserve(self, chat: PreparedPrompt, options: ConversationOptions, max_new_tokens: int | None) -> Reservation:
        """Return what the open session has free if that is enough, or else a reservation that covers later turns too."""
        prompt_tokens = len(chat.prompt)
        fixed = options, tiles_of(chat.prompt)
        if fixed != self._fixed:
            await self.close()
            self._fixed = fixed
        free = 0 if self._answers is None else self.positions - prompt_tokens
        if free >= (max_new_tokens or MIN_FREE_TOKENS):
            return Reservation(free, max_new_tokens or MIN_FREE_TOKENS)

        context = self.context_length = await self._client.context_length()  # Only now, since it may take a round trip.
        if prompt_tokens >= context:
            raise prompt_too_long(prompt_tokens, context, self._client.target.shape.max_positions)
        if prompt_tokens + free >= context:
            return Reservation(free, free)
        if max_new_tokens is None:
            return await first_reservation(self._client, prompt_tokens, None)
        positions = min(context, max(INITIAL_CONTEXT_TOKENS, 2 * (prompt_tokens + max_new_tokens)))
        return Reservation(positions - prompt_tokens, min(max_new_tokens, context - prompt_tokens))

    @asynccontextmanager
    async def open_request(
        self, chat: PreparedPrompt, options: ConversationOptions, reserved_tokens: int, max_new_tokens: int, stop: Sequence[str]
    ) -> AsyncIterator[OpenRequest]:
        """Run a prompt in a session that has `reserved_tokens` beyond it."""
        positions = len(chat.prompt) + reserved_tokens
        is_reusable = not _covers_one_completion(options)
        answers = self._answers
        if answers is None or positions != self.positions:
            answers = await self._open(chat, options, positions, is_reusable=is_reusable)
        chunks = answers.ask(
            chat.prompt, max_new_tokens=max_new_tokens, stop=stop, marks=chat.marks, structure=chat.structure,
            settings=chat.settings,
        )  # fmt: skip
        try:
            async with aclosing(chunks):
                yield OpenRequest(chunks, answers)
        except DsdError as error:
            is_reusable &= isinstance(error, PromptTooLong | UsageError)
            raise
        finally:
            if not is_reusable:
                await self.close()

    async def _open(
        self, chat: PreparedPrompt, options: ConversationOptions, positions: int, *, is_reusable: bool
    ) -> AnswerStream:
        await self.close()
        if chat.history is not None:
            options = {**options, "boundaries": await asyncio.to_thread(chat.history.boundaries, chat.prompt)}
        answer_at = None if is_reusable else len(chat.prompt)
        opening = self._client.conversation(positions=positions, answer_at=answer_at, beginning=chat.prompt, **options)
        self._answers = await self._cleanup.enter_async_context(opening)
        self.positions = positions
        return self._answers


def _covers_one_completion(options: ConversationOptions) -> bool:
    """Return whether the options have a grammar or one of the penalties that count the tokens of a single completion."""
    sampling = options.get("sampling") or SamplingParams()
    return bool(options.get("grammar") or sampling.frequency_penalty or sampling.presence_penalty)
