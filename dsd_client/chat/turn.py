"""Runs one turn of a chat. The SDK, the gateway and the terminal all call `run_turn`."""

from collections.abc import AsyncGenerator, Sequence
from contextlib import AbstractAsyncContextManager
from dataclasses import dataclass
from itertools import chain

from dsd_client.chat.kept_session import KeptSession
from dsd_client.chat.request import ChatRequest, PreparedPrompt, prepare_chat
from dsd_client.chat.reservation import first_reservation
from dsd_client.processing.output.output_parser import OutputParser, OutputPart
from dsd_client.processing.results import Chunk, Result
from dsd_client.swarm.client import SwarmClient
from dsd_client.swarm.conversation_options import ConversationOptions
from dsd_client.swarm.open_request import OpenRequest
from dsd_core.errors import OutOfCapacity


@dataclass(frozen=True, slots=True)
class TurnStarted:
    """The turn has a session, and may generate `max_new_tokens`. The event comes again if the stages then refuse that.

    A caller that interrupts the turn finds the partial result in `request`, and the text that is held back in `parser`.
    """

    request: OpenRequest
    parser: OutputParser
    max_new_tokens: int


@dataclass(frozen=True, slots=True)
class TurnDelta:
    """A chunk of the completion, parsed into reasoning, content and pieces of tool calls."""

    chunk: Chunk
    parts_by_token: Sequence[Sequence[OutputPart]] = ()
    """The parts that each of the chunk's tokens has completed, followed by those of `chunk.rest`."""

    @classmethod
    def parse(cls, chunk: Chunk, parser: OutputParser) -> "TurnDelta":
        return cls(chunk, [*(parser.read([token]) for token in chunk.tokens), parser.read([], chunk.rest)])

    @property
    def parts(self) -> list[OutputPart]:
        return list(chain.from_iterable(self.parts_by_token))


@dataclass(frozen=True, slots=True)
class ParsedOutput:
    """A whole completion in its parsed form."""

    deltas: Sequence[TurnDelta] = ()
    last_parts: Sequence[OutputPart] = ()
    """The parts that the parser has held back until the end, which are in no delta."""
    thinking_tokens: int = 0
    has_calls: bool = False

    @property
    def parts(self) -> list[OutputPart]:
        return [*(part for delta in self.deltas for part in delta.parts), *self.last_parts]


@dataclass(frozen=True, slots=True)
class TurnFinished:
    """The turn's last event."""

    result: Result
    output: ParsedOutput


TurnEvent = PreparedPrompt | TurnStarted | TurnDelta | TurnFinished


async def run_turn(
    client: SwarmClient,
    chat: ChatRequest | PreparedPrompt,
    options: ConversationOptions,
    *,
    max_new_tokens: int | None = None,
    min_new_tokens: int | None = None,
    stop: Sequence[str] = (),
    session: KeptSession | None = None,
) -> AsyncGenerator[TurnEvent, None]:
    """Answer a chat, and yield the `PreparedPrompt`, `TurnStarted`, a `TurnDelta` for each chunk, and `TurnFinished`.

    `chat` may have been prepared already, as when several choices share a prompt. Without a kept `session`, the turn has its
    own. The completion ends at `max_new_tokens` or with the context; see `first_reservation` for `min_new_tokens`.

    Raises what `prepare_chat` raises, PromptTooLong if the prompt fills the context, or the request's DsdError.
    """
    if isinstance(chat, ChatRequest):
        chat = await prepare_chat(client, chat, max_new_tokens=max_new_tokens, caller=options.get("caller", ""))
    yield chat

    options = chat.with_options(options)
    if session is None:
        reservation = await first_reservation(client, len(chat.prompt), max_new_tokens, min_new_tokens)
    else:
        reservation = await session.reserve(chat, options, max_new_tokens)

    parser = chat.parser()
    deltas: list[TurnDelta] = []
    while True:
        limit = min(reservation.tokens, max_new_tokens or reservation.tokens)
        try:
            async with _open_request(client, session, chat, options, reservation.tokens, limit, stop) as request:
                yield TurnStarted(request, parser, limit)
                async for chunk in request:
                    deltas.append(TurnDelta.parse(chunk, parser))
                    yield deltas[-1]
            break
        except OutOfCapacity as refusal:
            reservation = reservation.after(refusal, len(chat.prompt), client.target.shape.max_positions)

    last_parts = parser.flush()
    yield TurnFinished(request.result, ParsedOutput(deltas, last_parts, parser.thinking_tokens, parser.calls > 0))


def _open_request(
    client: SwarmClient, session: KeptSession | None, chat: PreparedPrompt, options: ConversationOptions,
    reserved_tokens: int, max_new_tokens: int, stop: Sequence[str],
) -> AbstractAsyncContextManager[OpenRequest]:  # fmt: skip
    stop = (*stop, *chat.stop)
    if session is not None:
        return session.open_request(chat, options, reserved_tokens, max_new_tokens, stop)
    return client.open_request(
        chat.prompt, max_new_tokens=max_new_tokens, stop=stop, marks=chat.marks, structure=chat.structure,
        settings=chat.settings, **options,
    )  # fmt: skip
