"""The asynchronous streams that the SDK returns."""

from collections.abc import AsyncGenerator
from typing import Any, Self

from typing_extensions import TypeVar

from dsd_client.processing.results import Chunk, Result
from dsd_client.sdk.chat_answer import ChatAnswer, ChatChunk
from dsd_core.errors import UsageError

Item = TypeVar("Item")
Value = TypeVar("Value", default=Any)


class Stream(AsyncGenerator[Item, None]):
    """An async generator that is also a context manager. Leaving `async with`, or `aclose()`, cancels its requests."""

    def __init__(self, items: AsyncGenerator[Any, None]) -> None:
        self._items = items

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.aclose()

    async def asend(self, value: None) -> Item:
        item: Item = await self._items.asend(value)
        return item

    async def athrow(self, *error: Any) -> Item:
        item: Item = await self._items.athrow(*error)
        return item

    async def aclose(self) -> None:
        await self._items.aclose()


class CompletionStream(Stream[Chunk]):
    """The chunks of a raw completion."""

    _result: Result | None = None

    @property
    def result(self) -> Result:
        """The whole completion. Reading it before the stream's end raises UsageError."""
        if self._result is None:
            raise UsageError("there is no result yet", "iterate over the chunks first")
        return self._result

    async def asend(self, value: None) -> Chunk:
        while isinstance(item := await self._items.asend(value), Result):
            self._result = item
        chunk: Chunk = item
        return chunk


class ChatStream(Stream[ChatChunk[Value]]):
    """The chunks of a chat completion."""

    answer: ChatAnswer[Value] = ChatAnswer()
    """The answer so far, which is complete at the stream's end."""

    async def asend(self, value: None) -> ChatChunk[Value]:
        chunk = await super().asend(value)
        self.answer = chunk.answer
        return chunk
