"""`SyncClient`, the blocking SDK. Its calls are derived from those of `Client`, with their signatures and docstrings."""

import asyncio
import atexit
import weakref
from collections.abc import AsyncGenerator, Callable, Collection, Coroutine, Generator, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import wraps
from typing import TYPE_CHECKING, Any, Concatenate, Generic, ParamSpec, Self, Unpack, cast, overload

from typing_extensions import TypeVar

from dsd_client.processing.message_types import Messages
from dsd_client.processing.output.output_structure import OutputStructure
from dsd_client.processing.results import Chunk, Result
from dsd_client.processing.target_model import TargetModel
from dsd_client.sdk.batch import END, require_inputs
from dsd_client.sdk.blocking_calls import BlockingCalls, read_by_caller
from dsd_client.sdk.chat_answer import ChatAnswer, ChatChunk
from dsd_client.sdk.client import Client
from dsd_client.sdk.error_wording import naming_arguments
from dsd_client.sdk.event_loop_thread import CLEANUP_SECONDS, Errands, EventLoopThread
from dsd_client.sdk.streams import ChatStream, CompletionStream, Stream
from dsd_client.sdk.tool_loop import BatchOptions, ChatOptions
from dsd_client.swarm.arguments import SessionOptions
from dsd_client.swarm.conversation_options import Parsed
from dsd_client.swarm.session.output_stream import AnswerStream
from dsd_core.errors import DsdError

Arguments = ParamSpec("Arguments")
Item = TypeVar("Item")
Blocking = TypeVar("Blocking", bound="SyncStream[Any]")
Value = TypeVar("Value", default=Any)


class SyncStream(Generic[Item]):
    """An iterator that is also a context manager. Leaving `with`, `close()` or dropping it cancels its requests."""

    def __init__(self, client: "SyncClient", items: AsyncGenerator[Item, None], errands: Errands | None = None) -> None:
        self._source = items
        self._items = _iterate(client, items, errands)

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> Item:
        return next(self._items)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        self._items.close()


class SyncCompletionStream(SyncStream[Chunk]):
    """The chunks of a raw completion."""

    @property
    def result(self) -> Result:
        """The whole completion. Reading it before the stream's end raises UsageError."""
        return cast(CompletionStream, self._source).result


class SyncChatStream(SyncStream[ChatChunk[Value]]):
    """The chunks of a chat completion."""

    @property
    def answer(self) -> ChatAnswer[Value]:
        """The answer so far, which is complete at the stream's end."""
        return cast(ChatStream[Value], self._source).answer


def _iterate(client: "SyncClient", items: AsyncGenerator[Item, None], errands: Errands | None) -> Generator[Item, None, None]:
    """Yield the items. Holding `client` keeps it from being collected, and so closed, meanwhile."""

    async def read() -> Item:
        return await anext(items, END)

    client._calls.unfinished.add(items)
    try:
        while (item := client._calls.run(read(), errands)) is not END:
            yield item
    finally:
        client._calls.cancel(items)


def _with_arguments_of(
    init: Callable[Concatenate[Client, Arguments], None],
) -> Callable[[Callable[..., None]], Callable[Concatenate["SyncClient", Arguments], None]]:
    return wraps(init)


def _blocking(
    call: Callable[Concatenate[Client, Arguments], Coroutine[Any, Any, Item]],
) -> Callable[Concatenate["SyncClient", Arguments], Item]:
    @wraps(call)
    def run(self: "SyncClient", /, *arguments: Arguments.args, **options: Arguments.kwargs) -> Item:
        return self._calls.run(call(self._client, *arguments, **options))

    return run


def _streaming(
    call: Callable[Concatenate[Client, Arguments], Stream[Any]], kind: type[Blocking]
) -> Callable[Concatenate["SyncClient", Arguments], Blocking]:
    @wraps(call)
    def run(self: "SyncClient", /, *arguments: Arguments.args, **options: Arguments.kwargs) -> Blocking:
        return kind(self, call(self._client, *arguments, **options))

    return run


def _batch(
    call: Callable[Concatenate[Client, Arguments], Stream[Item]],
) -> Callable[Concatenate["SyncClient", Arguments], SyncStream[Item]]:
    @wraps(call)
    def run(self: "SyncClient", inputs: Any, **options: Any) -> SyncStream[Item]:
        errands = Errands()
        source = inputs if hasattr(inputs, "__aiter__") else read_by_caller(require_inputs(inputs), errands)
        return SyncStream(self, cast(Any, call)(self._client, source, **options), errands)

    return cast(Any, run)  # type: ignore[no-any-return]


class SyncClient:
    """A blocking client of a swarm, with the arguments and calls of `Client`. It connects at its first call.

    Any thread may call it. Closing it cancels the calls of other threads, which raise UsageError.

    Do not use it in a process with a running `Client`: gRPC's asyncio API supports one event loop per process.
    """

    @_with_arguments_of(Client.__init__)
    def __init__(self, *arguments: Any, **options: Any) -> None:
        self._client = Client(*arguments, **options)
        self._calls = BlockingCalls(self._client)
        weakref.finalize(self, self._calls.abandon).atexit = False
        _alive.add(self._calls)

    connect = _blocking(Client.connect)
    generate = _blocking(Client.generate)
    stream = _streaming(Client.stream, SyncCompletionStream)
    generate_many = _batch(Client.generate_many)
    score = _blocking(Client.score)
    embed = _blocking(Client.embed)
    rerank = _blocking(Client.rerank)
    peers = _blocking(Client.peers)
    context_length = _blocking(Client.context_length)
    default_max_tokens = _blocking(Client.default_max_tokens)
    takes_images = _blocking(Client.takes_images)
    missing_drafter = _blocking(Client.missing_drafter)
    successor = _blocking(Client.successor)

    if not TYPE_CHECKING:
        chat = _blocking(Client.chat)
        stream_chat = _streaming(Client.stream_chat, SyncChatStream)
        chat_many = _batch(Client.chat_many)
    else:  # A ParamSpec cannot carry overloads.

        @overload
        def chat(
            self, messages: Messages, *, schema: type[Parsed], **options: Unpack[ChatOptions]
        ) -> ChatAnswer[Parsed | None, Result]: ...
        @overload
        def chat(
            self, messages: Messages, *, schema: object = None, **options: Unpack[ChatOptions]
        ) -> ChatAnswer[Any, Result]: ...
        def chat(self, messages: Messages, **options: Any) -> Any: ...

        @overload
        def stream_chat(
            self, messages: Messages, *, schema: type[Parsed], **options: Unpack[ChatOptions]
        ) -> SyncChatStream[Parsed | None]: ...
        @overload
        def stream_chat(
            self, messages: Messages, *, schema: object = None, **options: Unpack[ChatOptions]
        ) -> SyncChatStream[Any]: ...
        def stream_chat(self, messages: Messages, **options: Any) -> Any: ...

        @overload
        def chat_many(
            self, inputs: Iterable[Messages], *, schema: type[Parsed], concurrency: int | None = None,
            **options: Unpack[BatchOptions],
        ) -> SyncStream[ChatAnswer[Parsed | None, Result] | DsdError]: ...  # fmt: skip
        @overload
        def chat_many(
            self, inputs: Iterable[Messages], *, schema: object = None, concurrency: int | None = None,
            **options: Unpack[BatchOptions],
        ) -> SyncStream[ChatAnswer[Any, Result] | DsdError]: ...  # fmt: skip
        def chat_many(self, inputs: Iterable[Messages], **options: Any) -> Any: ...

    def __enter__(self) -> Self:
        self._calls.reopen()
        try:
            self.connect()
        except BaseException:
            self.close()
            self._calls.reopen()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """Close the connections and unload the models. Later calls raise UsageError, until `with` reopens the client."""
        self._calls.close()

    @property
    def target(self) -> TargetModel:
        """The model's tokenizer and configuration."""
        if self._client._connection.swarm.current is None and not self._client._connection.is_closed:
            self.connect()
        return self._client.target

    @contextmanager
    def conversation(
        self, *, positions: int, answer_at: int | None = None, beginning: Sequence[int] = (), **options: Unpack[SessionOptions]
    ) -> Iterator["SyncAnswers"]:
        """Open a session of up to `positions` tokens for repeated requests in token ids. For chats, see `History`."""
        opened = self._client.conversation(positions=positions, answer_at=answer_at, beginning=beginning, **options)
        answers = self._calls.run(opened.__aenter__())
        try:
            with naming_arguments():
                yield SyncAnswers(self, answers)
        finally:
            self._calls.run(opened.__aexit__(None, None, None))


class SyncAnswers:
    """A blocking wrapper of `AnswerStream`."""

    def __init__(self, client: SyncClient, answers: AnswerStream) -> None:
        self._client = client
        self._answers = answers

    @property
    def result(self) -> Result:
        """The most recent completion, available once its iterator has ended."""
        if self._client._calls.is_running:
            self._client._calls.run(asyncio.sleep(0))  # A closed iterator leaves its result once its request is cancelled.
        return self._answers.result

    def ask(
        self,
        prompt: Sequence[int],
        *,
        max_new_tokens: int,
        stop: Sequence[str] = (),
        marks: Collection[int] = (),
        structure: OutputStructure | None = None,
        settings: Mapping[str, int] | None = None,
    ) -> Iterator[Chunk]:
        """Stream the completion of `prompt`, which is the whole context. Closing the iterator or Ctrl-C cancels it."""
        chunks = self._answers.ask(
            prompt, max_new_tokens=max_new_tokens, stop=stop, marks=marks, structure=structure, settings=settings
        )
        return _iterate(self._client, chunks, None)


_alive: "weakref.WeakSet[BlockingCalls]" = weakref.WeakSet()


@atexit.register
def _close_at_exit() -> None:
    """gRPC may crash if its channels are still open when the interpreter ends."""
    for calls in list(_alive):
        calls.abandon()
    EventLoopThread.join_all(CLEANUP_SECONDS)  # Clients that were dropped just before may still be closing too.
