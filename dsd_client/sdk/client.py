"""`Client`, the asynchronous SDK. Each call is implemented here, and `SyncClient` derives its own from them."""

import asyncio
import os
from collections.abc import (
    AsyncGenerator,
    AsyncIterable,
    AsyncIterator,
    Callable,
    Coroutine,
    Iterable,
    Iterator,
    Sequence,
)
from contextlib import aclosing, asynccontextmanager
from dataclasses import replace
from typing import TYPE_CHECKING, Any, Literal, Self, TypeVar, Unpack, cast, overload

import numpy as np
from numpy.typing import NDArray

from dsd_client.chat.messages import InvalidRequest
from dsd_client.embeddings.results import RankedDocument
from dsd_client.processing.message_types import Message, Messages
from dsd_client.processing.results import Chunk, PromptScores, Result
from dsd_client.processing.target_model import TargetModel
from dsd_client.sdk.batch import map_in_order
from dsd_client.sdk.chat_answer import ChatAnswer, ChatChunk
from dsd_client.sdk.chat_completion import stream_chat
from dsd_client.sdk.concurrency_limit import ConcurrencyLimit, Slot
from dsd_client.sdk.connection import Connection
from dsd_client.sdk.error_wording import naming_arguments
from dsd_client.sdk.lazy_resource import LazyResource
from dsd_client.sdk.streams import ChatStream, CompletionStream, Stream
from dsd_client.sdk.tool_loop import BatchOptions, ChatOptions, ChatSettings, ToolLoop
from dsd_client.swarm.arguments import (
    TEXT,
    WHOLE,
    RequestOptions,
    SessionOptions,
    check_request,
    encoder_name,
    raw_prompt,
    require,
    texts_of,
)
from dsd_client.swarm.client import SwarmClient
from dsd_client.swarm.config import ClientConfig
from dsd_client.swarm.conversation_options import MAX_NEW_TOKENS, Parsed
from dsd_client.swarm.deadline import Deadline
from dsd_client.swarm.peers.peer_view import PeerView
from dsd_client.swarm.session.output_stream import AnswerStream
from dsd_core.errors import DsdError, UsageError
from dsd_core.planning.needs import SwarmModel
from dsd_core.speculation.drafting.contexts import Drafter
from dsd_engine.drafters.local import DrafterSource

if TYPE_CHECKING:
    from dsd_client.embeddings.embedder import Embedder

Value = TypeVar("Value")
Input = TypeVar("Input")
Prompt = str | Sequence[int]

JOIN_VARIABLE = "DSD_JOIN"


class Client:
    """An asynchronous client of a swarm. It connects at its first call, or on entering `async with`.

    - `join` is one or more seed peers as HOST[:PORT], CODE[@HOST] or join tokens. It defaults to $DSD_JOIN, and then to the
      last swarm in `data_dir`. Without these, the client takes the swarm, data directory and trusted nodes of a `dsd up` that
      runs on this machine.
    - `model` is a path or Hugging Face id. It defaults to the model that the swarm serves, and follows a switch, unless the
      program has read `target` or sent token ids.
    - `drafter` is a path, a Hugging Face id or your own `Drafter`. `"auto"` downloads the swarm's recommendation, or a
      small model that suits the target. The default uses that model if it is cached, and otherwise `"recall"`: a draft cache of
      earlier verdicts and texts. `"recall:FILE"` preloads the output of `dsd-client remember`. `"ngram"` uses prompt lookup
      only, `"swarm"` uses remote drafters, and `"none"` disables drafting.
    - `timeout` limits one round, and the search for replacements of lost stages, in seconds. By default that is 60 s, but a
      machine that has just left is waited for until it has been away for ten minutes. It also limits a call of a plug-in.
    - `retries` is how often a request is repeated after a temporary error, unless some of its output has been streamed.
    - `data_dir` stores the client's key and known peers. With None, neither is persisted.
    - `insecure_loopback` disables TLS, for loopback addresses only.
    - `audit` is the fraction of token blocks rechecked on another pipeline, if one exists, whatever that costs. The default,
      `"auto"`, spends 5 % of the computed rows on audits, and in a public swarm checks each new stage once. None disables
      them.
    - `memory_of_answers` retains the draft cache from one conversation to the next.
    - `keep` enables prefix caching on the stages, so that a caller's next request prefills only its new tokens.
      Without `keep_on_disk`, they keep those prefixes only in memory.
    - `mmproj` names the projector for images: a file, a hub repository, or `"none"`. It defaults to the model's own.
    - `image_max_tokens` limits the tokens of one image. The default is 1,024, or less for a model with very wide rows.
    - `trust` lists the only nodes that may see prompts, by peer id or by the name of their invitation. It defaults to the
      list of `dsd up --trust` for its swarm, then $DSD_TRUST, then config.toml. Without any, all nodes are trusted.

    Reuse one client, which keeps its connections and timing estimates. If it cannot connect, the next call tries again. It
    works on one event loop at a time. Closing is optional: a client that is dropped, or whose event loop or program ends,
    disconnects without waiting for its audits.

    `generate` describes the arguments that all requests share. All methods raise subclasses of DsdError. A UsageError that
    wraps another exception, such as pydantic's ValidationError, is also an instance of that class. Exceptions from the
    program's own callbacks pass through unchanged.

    A plug-in (a `Drafter`, `AcceptanceRule` or `ImportanceSignal`) runs on a thread of its request, so concurrent requests may
    call one object at the same time. If it raises, stalls or returns an invalid value, that request raises PluginFailed.
    """

    def __init__(
        self,
        join: Sequence[str] = (),
        model: str | os.PathLike[str] | SwarmModel | None = None,
        drafter: str | os.PathLike[str] | Drafter | DrafterSource | None = None,
        *,
        timeout: float | None = None,
        retries: int = 0,
        data_dir: str | os.PathLike[str] | None = None,
        insecure_loopback: bool = False,
        audit: float | Literal["auto"] | None = "auto",
        memory_of_answers: bool = True,
        keep: bool = True,
        keep_on_disk: bool = True,
        mmproj: str | os.PathLike[str] | None = None,
        image_max_tokens: int | None = None,
        trust: Sequence[str] | None = None,
    ) -> None:
        require(WHOLE, retries=retries)
        if retries is None or retries < 0:
            raise UsageError(f"retries is {retries}", "it must be 0 or more")
        seeds = join.split() if isinstance(join, str) else texts_of("join", join)
        trust = list(trust) if isinstance(trust, Iterator) else trust  # Every attempt to connect reads it.

        def create() -> SwarmClient:
            """The defaults are looked up at each attempt to connect, since `dsd up` may start after this program."""
            return SwarmClient(ClientConfig(
                seeds or os.environ.get(JOIN_VARIABLE, ""), model, drafter, timeout=timeout, data_dir=data_dir,
                insecure_loopback=insecure_loopback, audit=audit, memory_of_answers=memory_of_answers, keep=keep, mmproj=mmproj,
                keep_on_disk=keep_on_disk, image_max_tokens=image_max_tokens, trust=trust,
            ))  # fmt: skip

        self._connection = Connection(create, retries, keeps_model=model is not None)
        self._embedder = LazyResource(_open_embedder)

    async def __aenter__(self) -> Self:
        self._connection.is_closed = False
        try:
            await self.connect()
        except BaseException:
            await self._connection.swarm.close()
            raise
        return self

    async def __aexit__(self, kind: type[BaseException] | None = None, *_: object) -> None:
        await self._close(at_once=kind is asyncio.CancelledError)

    async def connect(self) -> None:
        """Load the tokenizer and the drafter and contact the peers now, rather than at the first call."""
        await self._connection.connect()

    async def close(self) -> None:
        """Close the connections and unload the models. Later calls raise UsageError, until `async with` reopens the client."""
        await self._close(at_once=False)

    async def _close(self, *, at_once: bool) -> None:
        """Close the client. Unless `at_once`, its audits first get some seconds to finish."""
        self._connection.mark_closed()
        try:
            await self._embedder.close()
        finally:
            await self._connection.swarm.close(at_once=at_once)

    # -- chats ---------------------------------------------------------------------------------------------------------

    @overload
    async def chat(
        self, messages: Messages, *, schema: type[Parsed], **options: Unpack[ChatOptions]
    ) -> ChatAnswer[Parsed | None, Result]: ...

    @overload
    async def chat(
        self, messages: Messages, *, schema: object = None, **options: Unpack[ChatOptions]
    ) -> ChatAnswer[Any, Result]: ...

    async def chat(
        self, messages: Messages, *, schema: object = None, **options: Unpack[ChatOptions]
    ) -> ChatAnswer[Any, Result]:
        """Return the answer to a user's message, or to several messages in OpenAI's format.

        It takes the arguments of `generate`, but `max_tokens` is at most the rest of the context, its default. Its own are:

        - `system` is the system prompt, and replaces that of `history`.
        - `history` is a `History`, or any list of earlier messages. It gets this turn appended, unless the request fails or is
          cancelled. Tool calls that have run are appended in any case.
        - `truncation="auto"` makes a chat fit the context as the gateway does: old reasoning goes first, and then about half of
          the turns at a time. These are deleted from `history` too, and the answer's `dropped_messages` counts them.
          `truncation="reasoning"` drops only old reasoning, and only from the prompt.
        - `schema` is a JSON Schema, or any type that pydantic can validate. The answer's `value` is the parsed output.
        - `reasoning_effort` is "none", "minimal", "low", "medium", "high", "xhigh" or "max".
        - `template` sets chat template variables, such as `enable_thinking` and `reasoning_budget` (in tokens). They override
          those that `reasoning_effort` sets.
        - `tools` are Python functions, or dicts in OpenAI's format. `tool_choice` is "auto" (the default), "none", "required",
          a tool's name or function, or OpenAI's object.
        - `run_tools` runs the model's calls and asks again, for at most so many rounds, or ten if it is True. The model then
          has to answer in words. A forced `tool_choice` holds for the first round, and `max_tokens` for each.
        - `on_call(call)` comes before each call, on the event loop. It must not block, but may be async. If it raises, the
          request ends without that call.

        Calls run one after the other. An async function runs on the client's event loop, and a timeout or a cancellation
        cancels it. A `SyncClient` runs a plain one on its caller's thread, so even a timeout waits until that returns. A
        `Client` gives it a thread of its own, where it runs on, but does not delay the program's exit.

        The answer has the `text`, `thoughts`, `calls`, `value`, `result` and `stats` of the last round, the earlier rounds in
        `steps`, the total `usage` of all rounds, `warnings`, and the `message` to append to a conversation.
        """
        return await self._answer(messages, ChatSettings.of(schema, **options))

    @overload
    def stream_chat(
        self, messages: Messages, *, schema: type[Parsed], **options: Unpack[ChatOptions]
    ) -> ChatStream[Parsed | None]: ...

    @overload
    def stream_chat(self, messages: Messages, *, schema: object = None, **options: Unpack[ChatOptions]) -> ChatStream[Any]: ...

    def stream_chat(self, messages: Messages, *, schema: object = None, **options: Unpack[ChatOptions]) -> ChatStream[Any]:
        """Stream an answer, with the arguments of `chat`. Each chunk has the delta, and the total so far in `answer`.

        That answer's `result` is None until the last chunk. With `run_tools`, every round is streamed, and each round of tools
        is followed by an empty chunk with the new `answer.steps`. `chunk.calls` holds a `CallDelta` for each piece of a call.
        With a `schema`, `answer.partial` has the output so far as plain JSON values.
        """

        async def chunks() -> AsyncGenerator[ChatChunk, None]:
            async with aclosing(self._turn(messages, ChatSettings.of(schema, **options), is_streamed=True)) as turn:
                async for chunk in turn:
                    yield chunk

        return ChatStream(chunks())

    @overload
    def chat_many(
        self, inputs: Iterable[Messages] | AsyncIterable[Messages], *, schema: type[Parsed], concurrency: int | None = None,
        **options: Unpack[BatchOptions],
    ) -> Stream[ChatAnswer[Parsed | None, Result] | DsdError]: ...  # fmt: skip

    @overload
    def chat_many(
        self, inputs: Iterable[Messages] | AsyncIterable[Messages], *, schema: object = None, concurrency: int | None = None,
        **options: Unpack[BatchOptions],
    ) -> Stream[ChatAnswer[Any, Result] | DsdError]: ...  # fmt: skip

    def chat_many(
        self, inputs: Iterable[Messages] | AsyncIterable[Messages], *, schema: object = None, concurrency: int | None = None,
        **options: Unpack[BatchOptions],
    ) -> Stream[ChatAnswer[Any, Result] | DsdError]:  # fmt: skip
        """Yield the answer or the error of `chat` for each input, in order. Only what is wrong for all inputs raises.

        A batch begins with 16 requests at a time. It runs fewer when one has to queue, and up to 128 while none does;
        `concurrency` fixes the number. `timeout` applies to each request. If the prompts share a long beginning, the first
        request runs alone, so that the others find that in the prefix cache.

        Inputs are read only as they are needed, so they may be endless. A `Client` reads a plain iterable on its event loop, so
        that must not block.
        """
        if "history" in options:
            raise UsageError("the inputs of a batch cannot share a history", "pass a list of messages for each input")
        settings = ChatSettings.of(schema, **options)

        async def answer(messages: Messages, slot: Slot) -> ChatAnswer[Any, Result]:
            own = replace(settings, completion=settings.completion | {"on_queue": slot.on_queue})
            return await self._answer(messages, own, slot)

        limit = ConcurrencyLimit(concurrency, starts_alone=settings.has_long_prefix, on_queue=options.get("on_queue"))
        return self._batch(answer, inputs, limit)

    async def _answer(self, messages: Messages, settings: ChatSettings, slot: Slot | None = None) -> ChatAnswer[Any, Result]:
        async for chunk in self._turn(messages, settings, is_streamed=False, slot=slot):
            answer = chunk.answer
        return cast(ChatAnswer[Any, Result], answer)

    def _turn(
        self, messages: Messages, settings: ChatSettings, *, is_streamed: bool, slot: Slot | None = None
    ) -> AsyncGenerator[ChatChunk, None]:
        deadline = Deadline(settings.timeout)

        def complete(messages: list[Message], options: dict[str, Any]) -> AsyncGenerator[ChatChunk, None]:
            def attempt(swarm: SwarmClient) -> AsyncGenerator[ChatChunk, None]:
                documents = self._connection.documents_of(swarm)
                return stream_chat(swarm, messages, documents=documents, deadline=deadline, **options)

            return self._connection.request(attempt, deadline, is_streamed=is_streamed, slot=slot)

        return ToolLoop(messages, settings, complete, deadline).chunks()

    # -- raw completions -----------------------------------------------------------------------------------------------

    async def generate(
        self, prompt: Prompt, *, max_new_tokens: int = MAX_NEW_TOKENS, stop: Sequence[str] = (),
        **options: Unpack[RequestOptions],
    ) -> Result:  # fmt: skip
        """Return the completion of a raw prompt (text or token ids), with `text`, `tokens`, `finish_reason` and `stats`.

        All requests take these arguments:

        - `max_tokens`, or `max_new_tokens`, limits the completion. `stop` is a string or several, which end free text only; the
          result's `stop_string` names the one that did.
        - `timeout` limits the whole request in seconds, with its connecting, retries and tools. It then raises TimedOut.
        - `temperature`, `top_p`, `top_k`, `min_p`, `seed`, `repetition_penalty`, `frequency_penalty` and `presence_penalty`
          default to `target.sampling`. A dict in `sampling` replaces only the values that it names. A `SamplingParams` replaces
          all of them, so it is greedy unless it has a `temperature`; its `penalty_window` limits the penalties to that many of
          the latest tokens.
        - `choice_index` gives different completions for the same prompt and seed, and `logprobs` reports that many of the
          likeliest tokens at each position.
        - `schema` constrains the output as in `chat`, but is not shown to the model. `grammar` is llguidance's JSON as text,
          such as `'{"grammars": [{"lark_grammar": "start: /yes|no/"}]}'`.
        - `caller` names the end user. Each caller has separate caches.
        - `speculation`, `schedule`, `lookahead`, `candidates`, `head_drafts`, `lanes`, `standby`, `acceptance`, `tolerance`,
          `drift_budget` and `latency_factor` are explained by `dsd-client generate --help`.
        - `acceptance` may also be your own `AcceptanceRule`, and `importance` your own `ImportanceSignal`. Such a rule decides
          on any network, and in code and reasoning too; only a request with tools or a schema stays exact. A signal replaces
          DSD's key tokens. `record_drafts` lists each draft in the result's `drafts`, with its importance, gap and fate.
        - `is_tool_step` and `boundaries` tell a hybrid model where to keep checkpoints, and `chat` sets both. `boundaries` are
          up to four token counts at which later prompts may branch off. The first is the end of the system prompt, or 0.

        Callbacks report why there is no output yet. They run on the event loop, so they must not block:

        - `on_prefill(done, total)` counts the prompt's tokens, and `on_encode(done, total)` the tiles of its images.
        - `on_queue(position)` gets the position in the queue, from 1, and None on leaving it.
        - `on_wait(reason)` names the machine or the layers that the request waits for, and gets None when the wait ends.
        """
        return await self._result(prompt, max_new_tokens, stop, options)

    def stream(
        self, prompt: Prompt, *, max_new_tokens: int = MAX_NEW_TOKENS, stop: Sequence[str] = (),
        **options: Unpack[RequestOptions],
    ) -> CompletionStream:  # fmt: skip
        """Stream the completion of a raw prompt (text or token ids). A `stop` string ends it and is not included."""
        return CompletionStream(self._complete(prompt, max_new_tokens, stop, options, is_streamed=True))

    def generate_many(
        self, inputs: Iterable[Prompt] | AsyncIterable[Prompt], *, max_new_tokens: int = MAX_NEW_TOKENS,
        stop: Sequence[str] = (), concurrency: int | None = None, **options: Unpack[RequestOptions],
    ) -> Stream[Result | DsdError]:  # fmt: skip
        """Yield the result or the error of `generate` for each raw prompt, as `chat_many` does for chats."""
        stop = check_request(max_new_tokens, stop, options).stop

        async def result(prompt: Prompt, slot: Slot) -> Result:
            return await self._result(prompt, max_new_tokens, stop, {**options, "on_queue": slot.on_queue}, slot)

        return self._batch(result, inputs, ConcurrencyLimit(concurrency, on_queue=options.get("on_queue")))

    async def _result(
        self, prompt: Prompt, max_new_tokens: int, stop: Sequence[str], options: RequestOptions, slot: Slot | None = None
    ) -> Result:
        items = self._complete(prompt, max_new_tokens, stop, options, is_streamed=False, slot=slot)
        (result,) = [item async for item in items if isinstance(item, Result)]
        return result

    async def _complete(
        self, prompt: Prompt, max_new_tokens: int, stop: Sequence[str], options: RequestOptions, *, is_streamed: bool,
        slot: Slot | None = None,
    ) -> AsyncGenerator[Chunk | Result, None]:  # fmt: skip
        request = check_request(max_new_tokens, stop, options)
        prompt, deadline = raw_prompt(prompt), Deadline(request.timeout)
        self._connection.keeps_model |= not isinstance(prompt, str)

        def attempt(swarm: SwarmClient) -> AsyncGenerator[Chunk | Result, None]:
            return swarm.complete(prompt, max_new_tokens, request.stop, options, deadline)

        async with aclosing(self._connection.request(attempt, deadline, is_streamed=is_streamed, slot=slot)) as items:
            async for item in items:
                yield item

    async def score(
        self,
        prompt: Prompt,
        *,
        logprobs: int = 0,
        start: int = 1,
        caller: str = "",
        on_prefill: Callable[[int, int], None] | None = None,
        on_wait: Callable[[str | None], None] | None = None,
    ) -> PromptScores:
        """Return the log-probability and the `logprobs` likeliest alternatives of each prompt token from index `start` on.

        Nothing is generated. Tokens before `start` may come from the prefix cache, and the prompt enters it.
        """
        self._connection.keeps_model |= not isinstance(prompt, str)
        return await self._connection.call(
            lambda swarm: swarm.score(
                prompt, logprobs=logprobs, start=start, caller=caller, on_prefill=on_prefill, on_wait=on_wait
            )
        )

    @asynccontextmanager
    async def conversation(
        self, *, positions: int, at_once: bool = False, answer_at: int | None = None, beginning: Sequence[int] = (),
        **options: Unpack[SessionOptions],
    ) -> AsyncIterator[AnswerStream]:  # fmt: skip
        """Open a session of up to `positions` tokens for repeated requests in token ids. For chats, see `History`.

        The session stays open, so each `ask` sends only the new tokens. An `ask` has no retries.
        """
        self._connection.keeps_model = True
        swarm = await self._connection.connect()
        session = swarm.conversation(positions=positions, at_once=at_once, answer_at=answer_at, beginning=beginning, **options)
        with naming_arguments():
            async with session as answers:
                yield answers

    # -- embeddings, which need no swarm -------------------------------------------------------------------------------

    async def embed(
        self,
        texts: str | Sequence[str],
        *,
        model: str | os.PathLike[str] | None = None,
        dimensions: int | None = None,
        truncate: bool | None = None,
    ) -> NDArray[np.float32]:
        """Return the embeddings [texts, width] of several texts, or the embedding [width] of one. Each has length 1.

        The model, by default all-MiniLM-L6-v2, is downloaded at its first use and runs on this machine. `dimensions` keeps
        only the first values. A text beyond the model's context raises PromptTooLong, unless `truncate` drops its end.
        With `truncate`, it reads only the model's `max_seq_length`, like sentence-transformers.
        """
        require(WHOLE, dimensions=dimensions)
        name, inputs = encoder_name(model, truncate), texts_of("texts", texts)
        if not any(inputs):
            raise UsageError("there is nothing to embed", "pass at least one text that is not empty")
        async with self._embedding() as embedder:
            embedded = await embedder.embed(inputs, name, truncate=truncate, dimensions=dimensions)
        vectors: NDArray[np.float32] = embedded.vectors[0] if isinstance(texts, str) else embedded.vectors
        return vectors

    async def rerank(
        self,
        query: str,
        documents: Sequence[str],
        *,
        model: str | os.PathLike[str] | None = None,
        top_n: int | None = None,
        truncate: bool | None = None,
    ) -> list[RankedDocument]:
        """Return the `top_n` documents that answer `query` best, the best first. The model runs like that of `embed`."""
        require(TEXT, query=query)
        require(WHOLE, top_n=top_n)
        name, texts = encoder_name(model, truncate), texts_of("documents", documents)
        async with self._embedding() as embedder:
            return (await embedder.rerank(query, texts, name, top_n=top_n, truncate=truncate)).documents

    @asynccontextmanager
    async def _embedding(self) -> AsyncIterator["Embedder"]:
        self._connection.require_not_closed()
        self._connection.swarm.require_own_loop()
        with naming_arguments():
            yield await self._embedder.get()

    # -- the swarm and its model ---------------------------------------------------------------------------------------

    @property
    def target(self) -> TargetModel:
        """The model's tokenizer and configuration. Reading it before the client has connected raises UsageError."""
        return self._connection.target

    async def peers(self) -> list[PeerView]:
        """Query every known peer of the model and return its status."""
        return await self._connection.call(SwarmClient.peers)

    async def context_length(self) -> int:
        """Return the most tokens that a prompt and its completion may have together. It changes as nodes come and go."""
        return await self._connection.call(SwarmClient.context_length)

    async def default_max_tokens(self, prompt_tokens: int) -> int:
        """Return the token limit of a chat that sets none: the rest of the context length."""
        return await self._connection.call(lambda swarm: swarm.default_max_tokens(prompt_tokens))

    async def takes_images(self) -> bool:
        """Return whether the model has a projector. Otherwise a note takes the place of each image."""
        return await self._connection.call(SwarmClient.takes_images)

    async def missing_drafter(self) -> str:
        """Return the draft model that `drafter="auto"` would download, or "" if one is loaded, cached, or of no use."""
        return await self._connection.call(SwarmClient.missing_drafter)

    async def successor(self) -> SwarmModel | None:
        """Return the model that has replaced this client's as the swarm's default, or None. `Client(model=...)` takes it."""
        return await self._connection.call(SwarmClient.successor)

    # -- what all calls share ------------------------------------------------------------------------------------------

    async def _abandon(self) -> None:
        """Close without finishing audits. At the exit, unloading a model fails for lack of threads, but its worker ends."""
        self._connection.is_closed = True
        resources = self._embedder, self._connection.swarm
        await asyncio.gather(*(each.close(at_once=True) for each in resources), return_exceptions=True)

    def _batch(
        self,
        request: Callable[[Input, Slot], Coroutine[Any, Any, Value]],
        inputs: Iterable[Input] | AsyncIterable[Input],
        limit: ConcurrencyLimit,
    ) -> Stream[Value | DsdError]:
        async def outcome(value: Input, slot: Slot) -> Value | DsdError:
            try:
                return await request(value, slot)
            except DsdError as error:
                is_wrong_option = isinstance(error, InvalidRequest) and error.param != "messages"
                cannot_connect = error is self._connection.error and not error.is_temporary
                if self._connection.is_closed or is_wrong_option or cannot_connect:
                    raise  # No other input would fare better.
                return error

        return Stream(map_in_order(outcome, inputs, limit))


@asynccontextmanager
async def _open_embedder() -> AsyncIterator["Embedder"]:
    from dsd_client.embeddings.embedder import Embedder  # Imported late: most programs do not need it.

    embedder = Embedder()
    try:
        yield embedder
    finally:
        await embedder.close()
