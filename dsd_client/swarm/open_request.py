"""A request that is running in a session."""

from collections.abc import AsyncGenerator
from dataclasses import dataclass
from typing import Self

from dsd_client.processing.results import Chunk, Result
from dsd_client.swarm.session.output_stream import AnswerStream


@dataclass(frozen=True, slots=True)
class OpenRequest:
    """Iterate over the request's chunks, and then read its `result`."""

    chunks: AsyncGenerator[Chunk, None]
    _answers: AnswerStream

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> Chunk:
        return await anext(self.chunks)

    @property
    def result(self) -> Result:
        """The completion once it has ended, which is partial after a failure or a cancellation."""
        return self._answers.result
