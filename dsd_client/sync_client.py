"""The blocking SDK, for programs that do not use asyncio."""

import asyncio
import os
import sys
import threading
from collections.abc import AsyncGenerator, Callable, Collection, Coroutine, Iterator, Mapping, Sequence
from concurrent.futures import CancelledError, Future
from contextlib import contextmanager, suppress
from typing import TYPE_CHECKING, Any, Generic, Literal, TypeVar, Unpack, overload

import numpy as np
from numpy.typing import NDArray

from dsd_client import forks
from dsd_client.arguments import ChatOptions, RequestOptions, SessionOptions
from dsd_client.chat.output_structure import OutputStructure
from dsd_client.client import Client
from dsd_client.conversation_options import MAX_NEW_TOKENS, Parsed, SchemaClass
from dsd_client.embeddings.results import RankedDocument
from dsd_client.images.encoder import ImageEncoder
from dsd_client.peers.peer_view import PeerView
from dsd_client.results import Chunk, PromptScores, Result
from dsd_client.session.output_stream import AnswerStream
from dsd_client.target_model import TargetModel
from dsd_core.errors import DsdError, UsageError
from dsd_core.event_loop import new_event_loop
from dsd_core.pipelines.needs import SwarmModel
from dsd_core.tasks import TaskSet

if TYPE_CHECKING:
    from dsd_client.chat.chat_answer import ChatAnswer, ChatChunk
    from dsd_client.chat.chat_arguments import ChatMessage, Tool

Value = TypeVar("Value")

CLEANUP_SECONDS = 5.0
"""Seconds allowed for requests to stop after Ctrl-C, and for connections to close before a fork."""
INTERRUPT_POLL_SECONDS = 0.1


class SyncClient:
    """A blocking wrapper of `Client` that runs an event loop in its own thread. Use it in a `with` statement.

    Any thread may call it. Leaving the `with` block cancels the calls of other threads, which raise UsageError.

    Do not use it in a process with a running `Client`: gRPC's asyncio API supports one event loop per process.
    """

    def __init__(
        self,
        join: Sequence[str] = (),
        model: str | os.PathLike[str] | SwarmModel | None = None,
        drafter: str | os.PathLike[str] | None = None,
        *,
        timeout: float | None = None,
        data_dir: str | os.PathLike[str] | None = None,
        insecure_loopback: bool = False,
        audit: float | Literal["auto"] | None = "auto",
        memory_of_answers: bool = True,
        keep: bool = True,
        mmproj: str | os.PathLike[str] | None = None,
        image_max_tokens: int | None = None,
        trust: Sequence[str] | None = None,
    ) -> None:
        self._client = Client(
            join,
            model,
            drafter,
            timeout=timeout,
            data_dir=data_dir,
            insecure_loopback=insecure_loopback,
            audit=audit,
            memory_of_answers=memory_of_answers,
            keep=keep,
            mmproj=mmproj,
            image_max_tokens=image_max_tokens,
            trust=trust,
        )
        self._loop: asyncio.AbstractEventLoop
        self._thread: threading.Thread | None = None
        self._process = os.getpid()
        self._unfinished: set[AsyncGenerator[Any, None]] = set()
        self._closing = TaskSet()
        """The requests of dropped iterators, while they are being cancelled."""
        self._jobs: set[_Job[Any]] = set()
        """The calls that threads are waiting for."""
        self._exiting_thread: threading.Thread | None = None
        self._submitting = threading.Lock()
        """Ensures that each call is either refused or among the `_jobs` that `__exit__` cancels."""

    def __enter__(self) -> "SyncClient":
        self._loop = new_event_loop()
        self._process, self._exiting_thread = os.getpid(), None
        self._thread = threading.Thread(target=self._loop.run_forever, name="dsd-client", daemon=True)
        self._thread.start()
        try:
            self._run(self._client.__aenter__())
        except BaseException:
            self._stop()
            raise
        forks.opened(self._client, forks.Pause(self._pause, self._resume))
        return self

    def __exit__(self, *_: object) -> None:
        if self._process != os.getpid():
            return  # The open resources belong to the parent process.
        try:
            self._cancel_other_threads_calls()
            for chunks in list(self._unfinished):
                self._run(chunks.aclose())
            self._run(self._client.__aexit__())
        finally:
            self._stop()

    def generate(
        self,
        prompt: str | Sequence[int],
        *,
        max_new_tokens: int = MAX_NEW_TOKENS,
        stop: Sequence[str] = (),
        **options: Unpack[RequestOptions],
    ) -> Result:
        """Return the full completion of a raw prompt (text or token ids)."""
        return self._run(self._client.generate(prompt, max_new_tokens=max_new_tokens, stop=stop, **options))

    def stream(
        self,
        prompt: str | Sequence[int],
        *,
        max_new_tokens: int = MAX_NEW_TOKENS,
        stop: Sequence[str] = (),
        **options: Unpack[RequestOptions],
    ) -> Iterator[Chunk]:
        """Stream the completion of a raw prompt. Closing or dropping the iterator cancels the request."""
        chunks = self._client.stream(prompt, max_new_tokens=max_new_tokens, stop=stop, **options)
        return self._iterate(chunks)

    def score(
        self,
        prompt: str | Sequence[int],
        *,
        logprobs: int = 0,
        start: int = 1,
        caller: str = "",
        on_prefill: Callable[[int, int], None] | None = None,
        on_wait: Callable[[str | None], None] | None = None,
    ) -> PromptScores:
        """Return the log-probabilities of a prompt's tokens. See `Client.score`."""
        return self._run(
            self._client.score(prompt, logprobs=logprobs, start=start, caller=caller, on_prefill=on_prefill, on_wait=on_wait)
        )

    @overload
    def chat(
        self, messages: Sequence["ChatMessage"], *, schema: SchemaClass[Parsed], **options: Unpack[ChatOptions]
    ) -> "ChatAnswer[Parsed | None, Result]": ...

    @overload
    def chat(
        self, messages: Sequence["ChatMessage"], *, schema: Mapping[str, Any] | None = None, **options: Unpack[ChatOptions]
    ) -> "ChatAnswer[Any, Result]": ...

    def chat(
        self,
        messages: Sequence["ChatMessage"],
        *,
        tools: Sequence["Tool"] = (),
        tool_choice: "str | Tool | None" = None,
        template: Mapping[str, Any] | None = None,
        max_new_tokens: int | None = None,
        stop: Sequence[str] = (),
        **options: Unpack[RequestOptions],
    ) -> "ChatAnswer[Any, Result]":
        """Return the chat completion for `messages`. See `Client.chat` for the arguments."""
        asked: dict[str, Any] = {"tools": tools, "tool_choice": tool_choice, "template": template, **options}
        return self._run(self._client.chat(messages, max_new_tokens=max_new_tokens, stop=stop, **asked))

    @overload
    def stream_chat(
        self, messages: Sequence["ChatMessage"], *, schema: SchemaClass[Parsed], **options: Unpack[ChatOptions]
    ) -> Iterator["ChatChunk[Parsed | None]"]: ...

    @overload
    def stream_chat(
        self, messages: Sequence["ChatMessage"], *, schema: Mapping[str, Any] | None = None, **options: Unpack[ChatOptions]
    ) -> Iterator["ChatChunk"]: ...

    def stream_chat(
        self,
        messages: Sequence["ChatMessage"],
        *,
        tools: Sequence["Tool"] = (),
        tool_choice: "str | Tool | None" = None,
        template: Mapping[str, Any] | None = None,
        max_new_tokens: int | None = None,
        stop: Sequence[str] = (),
        **options: Unpack[RequestOptions],
    ) -> Iterator["ChatChunk"]:
        """Stream the chat completion for `messages`. Closing or dropping the iterator cancels the request."""
        asked: dict[str, Any] = {"tools": tools, "tool_choice": tool_choice, "template": template, **options}
        return self._iterate(self._client.stream_chat(messages, max_new_tokens=max_new_tokens, stop=stop, **asked))

    def embed(
        self,
        texts: str | Sequence[str],
        *,
        model: str | os.PathLike[str] | None = None,
        dimensions: int | None = None,
        truncate: bool | None = None,
    ) -> NDArray[np.float32]:
        """Return the embeddings [texts, width] of several texts, or the embedding [width] of one. See `Client.embed`."""
        return self._run(self._client.embed(texts, model=model, dimensions=dimensions, truncate=truncate))

    def rerank(
        self,
        query: str,
        documents: Sequence[str],
        *,
        model: str | os.PathLike[str] | None = None,
        top_n: int | None = None,
        truncate: bool | None = None,
    ) -> list[RankedDocument]:
        """Return the `top_n` documents that answer `query` best, the best first. See `Client.rerank`."""
        return self._run(self._client.rerank(query, documents, model=model, top_n=top_n, truncate=truncate))

    def context_length(self) -> int:
        """Return the most tokens that a prompt and its completion may have together. See `Client.context_length`."""
        return self._run(self._client.context_length())

    def default_max_tokens(self, prompt_tokens: int) -> int:
        """Return the token limit for a completion whose request sets none. See `Client.default_max_tokens`."""
        return self._run(self._client.default_max_tokens(prompt_tokens))

    def successor(self) -> SwarmModel | None:
        """Return the model that has replaced this client's as the swarm's default, or None."""
        return self._run(self._client.successor())

    def missing_drafter(self) -> str:
        """Return the draft model that `drafter="auto"` would download, or "". See `Client.missing_drafter`."""
        return self._run(self._client.missing_drafter())

    def replace_drafter(self, drafter: str) -> None:
        """Let later sessions draft with `drafter`. See `Client.replace_drafter`."""
        self._run(self._client.replace_drafter(drafter))

    def takes_images(self) -> bool:
        """Return whether the model reads images. See `Client.takes_images`."""
        return self._run(self._client.takes_images())

    @property
    def drafter_name(self) -> str:
        return self._client.drafter_name

    @property
    def images(self) -> ImageEncoder:
        return self._client.images

    def peers(self) -> list[PeerView]:
        """Query every known peer of the model and return its status."""
        return self._run(self._client.peers())

    @property
    def target(self) -> TargetModel:
        """The target's tokenizer and settings."""
        return self._client.target

    @contextmanager
    def conversation(
        self,
        *,
        positions: int,
        answer_at: int | None = None,
        beginning: Sequence[int] = (),
        **options: Unpack[SessionOptions],
    ) -> Iterator["SyncAnswers"]:
        """Open a session for repeated requests, with a context length of `positions` tokens. See `Client.conversation`."""
        opened = self._client.conversation(positions=positions, answer_at=answer_at, beginning=beginning, **options)
        answers = self._run(opened.__aenter__())
        try:
            yield SyncAnswers(self, answers)
        finally:
            self._run(opened.__aexit__(None, None, None))

    def _iterate(self, chunks: AsyncGenerator[Value, None]) -> Iterator[Value]:
        self._unfinished.add(chunks)
        try:
            while (chunk := self._run(_next(chunks))) is not None:
                yield chunk
        finally:
            # The garbage collector may run this on any thread, even on one that the cancellation needs. So it must not wait.
            self._unfinished.discard(chunks)
            if self._process == os.getpid():
                with suppress(RuntimeError):  # The client has been closed, and the request with it.
                    self._loop.call_soon_threadsafe(self._cancel, chunks)

    def _cancel(self, chunks: AsyncGenerator[Any, None]) -> None:
        async def close() -> None:
            with suppress(DsdError):  # Nobody is left to be told.
                await chunks.aclose()

        if chunks.ag_frame is not None and not chunks.ag_running:  # type: ignore[attr-defined]
            self._closing.start(close())

    async def _after_cancellations(self, coroutine: Coroutine[Any, Any, Value]) -> Value:
        """Run a call once the iterators that were dropped before it have released their sessions."""
        if self._closing:
            await asyncio.wait(self._closing, timeout=CLEANUP_SECONDS)
        return await coroutine

    def _run(self, coroutine: Coroutine[Any, Any, Value]) -> Value:
        """Run a coroutine on the loop's thread and return its result. Ctrl-C cancels it and waits for its cleanup."""
        if self._thread is None:
            coroutine.close()
            raise UsageError("the client is not open", "use `with SyncClient(...) as client`")
        if self._process != os.getpid():
            coroutine.close()
            forks.require_own(self._process)
        if threading.current_thread() is self._thread:
            coroutine.close()
            raise UsageError("a callback cannot call its own SyncClient, which waits for it", "call it from another thread")
        job = _Job(self._after_cancellations(coroutine))
        try:
            with self._submitting:
                if self._exiting_thread in (None, threading.current_thread()):
                    self._jobs.add(job)
                    self._loop.call_soon_threadsafe(job.start)
                else:
                    job.cancel()
            return job.result()
        except CancelledError:
            if self._exiting_thread is None:
                raise
            raise UsageError("the client was closed during this call", "end the `with` block after its threads") from None
        except KeyboardInterrupt:
            self._loop.call_soon_threadsafe(job.cancel)
            job.wait(CLEANUP_SECONDS)
            raise
        finally:
            self._jobs.discard(job)
            if job.is_done:
                coroutine.close()  # It may have been cancelled before its start.

    def _cancel_other_threads_calls(self) -> None:
        """Cancel running calls and refuse new ones. Once the loop has stopped, their threads would wait for ever."""
        with self._submitting:
            self._exiting_thread, jobs = threading.current_thread(), list(self._jobs)
        for job in jobs:
            self._loop.call_soon_threadsafe(job.cancel)
        for job in jobs:
            job.wait(CLEANUP_SECONDS)

    def _pause(self) -> None:
        """Close all connections before a fork. A running request reconnects as it would after a network failure."""
        if threading.current_thread() is not self._thread:
            with suppress(TimeoutError):
                pausing = self._after_cancellations(self._client.pause())
                asyncio.run_coroutine_threadsafe(pausing, self._loop).result(CLEANUP_SECONDS)

    def _resume(self) -> None:
        self._loop.call_soon_threadsafe(self._client.resume)

    def _stop(self) -> None:
        self._loop.call_soon_threadsafe(self._loop.stop)
        if self._thread is not None:
            self._thread.join()
        self._thread = None
        self._loop.close()
        for job in list(self._jobs):  # A second Ctrl-C may have cut their cleanup short.
            job.abandon()


class SyncAnswers:
    """A blocking wrapper of `AnswerStream`."""

    def __init__(self, client: SyncClient, answers: AnswerStream) -> None:
        self._client = client
        self._answers = answers

    @property
    def result(self) -> Result:
        """The most recent completion, available once its iterator has ended."""
        if self._client._thread is not None:
            self._client._run(asyncio.sleep(0))  # A closed iterator leaves its result once its request is cancelled.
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
        return self._client._iterate(chunks)


class _Job(Generic[Value]):
    """A coroutine submitted to the loop's thread. It can be cancelled even before it starts, as Ctrl-C requires."""

    def __init__(self, coroutine: Coroutine[Any, Any, Value]) -> None:
        self._coroutine = coroutine
        self._task: asyncio.Task[Value] | None = None
        self._outcome: Future[Value] = Future()

    def start(self) -> None:
        """Start the coroutine as a task. This must be called on the loop's thread."""
        self._task = asyncio.ensure_future(self._coroutine)
        self._task.add_done_callback(self._finish)

    def cancel(self) -> None:
        """Cancel the job, whether or not it has started. Once `start` is scheduled, call this on the loop's thread."""
        if self._task is not None:
            self._task.cancel()
        else:
            self._coroutine.close()
            self._outcome.cancel()

    def abandon(self) -> None:
        """Release the thread that waits for the job, after the loop has stopped."""
        self._outcome.cancel()

    @property
    def is_done(self) -> bool:
        """Whether the coroutine has ended, or will never start."""
        return self._outcome.done() and (self._task is None or self._task.done())

    def result(self) -> Value:
        while sys.platform == "win32" and not self._outcome.done():  # Ctrl-C cannot interrupt a wait there.
            self.wait(INTERRUPT_POLL_SECONDS)
        return self._outcome.result()

    def wait(self, seconds: float) -> None:
        """Wait up to `seconds` for the job to finish, including its cleanup."""
        with suppress(CancelledError, TimeoutError):
            self._outcome.exception(seconds)

    def _finish(self, task: asyncio.Task[Value]) -> None:
        if task.cancelled():
            self._outcome.cancel()
        elif (error := task.exception()) is not None:
            self._outcome.set_exception(error)
        else:
            self._outcome.set_result(task.result())


async def _next(chunks: AsyncGenerator[Value, None]) -> Value | None:
    return await anext(chunks, None)
