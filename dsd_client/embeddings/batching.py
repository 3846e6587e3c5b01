"""Continuous batching for one embedding or reranking model: the waiting requests share passes.

Requests take turns input by input, so a query never waits for a whole batch of documents.
"""

import asyncio
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any, TypeVar

import numpy as np
from numpy.typing import NDArray

from dsd_core.system.tasks import TaskSet
from dsd_engine.llama_cpp.embeddings.client import EmbeddingShape, Encoder, Input
from dsd_engine.llama_cpp.ipc.encoder import CONTEXT_ROWS, MAX_SEQUENCES

Result = TypeVar("Result")


@dataclass(slots=True)
class _Request:
    inputs: Sequence[Input]
    waiting: deque[int]
    """The indices of the inputs that no pass has taken yet."""
    outputs: NDArray[np.float32]
    finished: asyncio.Future[None]


class Batcher:
    """Makes the blocking calls of an `Encoder`, one at a time. Its caller bounds the number of requests."""

    def __init__(self, encoder: Encoder) -> None:
        self.encoder = encoder
        self._turn = asyncio.Lock()
        self._shape: asyncio.Task[EmbeddingShape] | None = None
        self._queue = deque[_Request]()
        self._is_computing = False
        self._tasks = TaskSet()

    @property
    def is_busy(self) -> bool:
        return self._turn.locked()

    async def shape(self) -> EmbeddingShape:
        """Return the model's shape. The waiting requests share one download and its failure, and it outlasts them."""
        if self._shape is None:
            self._shape = asyncio.create_task(self.run(self.encoder.shape))
            self._shape.add_done_callback(self._forget_failure)
        return await asyncio.shield(self._shape)

    async def run(self, work: Callable[[], Result]) -> Result:
        """Run `work` in a thread, after all earlier work."""
        await self._turn.acquire()
        return await self._use_turn(work)

    async def compute(self, inputs: Sequence[Input], width: int) -> NDArray[np.float32]:
        """Return the first `width` outputs of each input, [inputs, width]. An input without tokens gets zeros."""
        waiting = deque(index for index, each in enumerate(inputs) if len(each.tokens))
        request = _Request(inputs, waiting, np.zeros((len(inputs), width), np.float32), asyncio.Future())
        if waiting:
            self._queue.append(request)
            if not self._is_computing:
                self._is_computing = True
                self._tasks.start(self._run_passes())
            await request.finished
        return request.outputs

    async def close(self) -> None:
        """End the worker. The waiting requests fail."""
        await asyncio.to_thread(self.encoder.close)
        await asyncio.gather(*self._tasks)

    async def _run_passes(self) -> None:
        while self._queue:
            await self._turn.acquire()  # Requests that are tokenized meanwhile join this pass.
            if taken := self._take_pass():
                await self._run_pass(taken)
            else:
                self._turn.release()
        self._is_computing = False

    def _take_pass(self) -> list[tuple[_Request, int]]:
        """Take inputs from the requests in turn. One that is longer than a pass runs alone."""
        taken, rows = list[tuple[_Request, int]](), 0
        while self._queue and len(taken) < MAX_SEQUENCES:
            request = self._queue[0]
            if request.finished.done():  # It was cancelled, or has failed.
                self._queue.popleft()
                continue
            rows += len(request.inputs[request.waiting[0]].tokens)
            if taken and rows > CONTEXT_ROWS:
                break
            taken.append((request, request.waiting.popleft()))
            self._queue.popleft()
            if request.waiting:
                self._queue.append(request)
        return taken

    async def _run_pass(self, taken: Sequence[tuple[_Request, int]]) -> None:
        try:
            outputs = await self._use_turn(partial(self.encoder.compute, [request.inputs[index] for request, index in taken]))
        except Exception as error:  # The requests raise it.
            for request, _ in taken:
                if not request.finished.done():
                    request.finished.set_exception(error)
            return
        for (request, index), output in zip(taken, outputs, strict=True):
            request.outputs[index] = output[: request.outputs.shape[1]]
            if not request.waiting and not request.finished.done():
                request.finished.set_result(None)

    async def _use_turn(self, work: Callable[[], Result]) -> Result:
        """Run `work` in a thread, and release the turn when that ends, even if the caller is cancelled earlier."""
        job = asyncio.get_running_loop().run_in_executor(None, work)
        job.add_done_callback(self._end_turn)
        return await asyncio.shield(job)

    def _end_turn(self, job: asyncio.Future[Any]) -> None:
        job.exception()  # Its request may be gone.
        self._turn.release()

    def _forget_failure(self, loading: asyncio.Task[EmbeddingShape]) -> None:
        if loading.cancelled() or loading.exception():
            self._shape = None
