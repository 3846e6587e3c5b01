"""The gateway's core: translates API requests into SDK calls, and returns the output complete or streamed."""

import asyncio
import logging
import secrets
import uuid
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Mapping, Sequence
from contextlib import aclosing, asynccontextmanager
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import Any

from dsd_client.chat.messages import InvalidRequest
from dsd_client.chat.request import PreparedChat, prepare_chat
from dsd_client.client import MAX_NEW_TOKENS, Client, ConversationOptions
from dsd_client.gateway.admission import Admission, AdmissionConfig
from dsd_client.gateway.answers import CompletionGroup, Finished, GenerationRequest
from dsd_client.gateway.chunks import ChoicesWriter, ResponseWriter
from dsd_client.gateway.errors import failure, failure_of
from dsd_client.gateway.forms import ChatFormatter, CompletionFormatter, Envelope
from dsd_client.gateway.keys import Keys
from dsd_client.gateway.log_probabilities import LogProbabilities
from dsd_client.gateway.metrics import Metrics
from dsd_client.gateway.requests import MAX_CHOICES, Asked, ChatRequest, CompletionRequest
from dsd_client.gateway.response_form import OutputItemsWriter
from dsd_client.gateway.response_requests import Item, ResponseRequest, read_items
from dsd_client.gateway.response_store import ResponseStore
from dsd_core.errors import DsdError, ModelNotFound, PeerLost, PromptTooLong, UsageError
from dsd_core.grammar.schema import Schema

log = logging.getLogger(__name__)

TRUNCATION_DIVISOR = 8
"""Prompt truncation reserves at most the context length divided by this number for the completion."""


@dataclass(frozen=True, slots=True)
class GatewayConfig:
    """A gateway's access settings, capacity limits and request defaults."""

    api_key: str | None = None
    """The API key that requests must send. If no key is set here or in `api_keys`, there is no authentication."""
    api_keys: Sequence[str] = ()
    """Additional API keys. Each is a separate caller, whose draft cache is not shared with the others."""
    aliases: Sequence[str] = ()
    """Additional names for the served model, for clients that hard-code a model name."""
    cors_origins: Sequence[str] = ()
    """Origins allowed to make cross-origin requests, such as https://chat.example.org; "*" allows all."""
    max_new_tokens: int | None = None
    """Default token limit of a completion. None means no limit for chats, and MAX_NEW_TOKENS for text completions."""
    stop: Sequence[str] = ()
    sampling: Mapping[str, Any] = field(default_factory=dict)
    """Default sampling parameters, which override the model's generation settings."""
    options: ConversationOptions = field(default_factory=lambda: ConversationOptions())
    """Conversation options applied to every request."""
    admission: AdmissionConfig = field(default_factory=AdmissionConfig)

    @property
    def keys(self) -> Keys:
        """All configured API keys; empty if authentication is off."""
        return Keys([*self.api_keys, *([] if self.api_key is None else [self.api_key])])


class Gateway:
    """Serves OpenAI-style requests through an open `Client`, with admission control and metrics."""

    def __init__(self, client: Client, config: GatewayConfig) -> None:
        self.client = client
        self.config = config
        self.model = served_name(client.target.name)
        self._unlisted_names = (client.target.name, self.model.removesuffix(".gguf"))
        self.admission = Admission(config.admission)
        self.metrics = Metrics(self.admission)
        self.remembered = ResponseStore()
        self._open: set[CompletionGroup] = set()

    # -- requests ----------------------------------------------------------------------------------------------------

    async def chat(self, request: ChatRequest, caller: str = "") -> tuple[GenerationRequest, ResponseWriter]:
        """Validate and tokenise a chat request, and return it with its serialiser. Raises DsdError if it is invalid."""
        question, rendered = await self._prepare_chat(request, caller)
        reader = None if rendered.form.is_plain else rendered.reader
        form = ChatFormatter(self._envelope("chatcmpl"), self.client.target.tokenizer, request.best_tokens, reader)
        return question, ChoicesWriter(question, form, request)

    async def _prepare_chat(self, request: ChatRequest, caller: str) -> tuple[GenerationRequest, PreparedChat]:
        self.require_model(request.model)
        if request.top_logprobs and not request.logprobs:
            raise InvalidRequest("top_logprobs needs logprobs to be true", "top_logprobs")
        limit = request.token_limit or self.config.max_new_tokens or -1
        context = self.client.target.shape.max_positions
        reserved = min(limit if limit > 0 else context, context // TRUNCATION_DIVISOR)
        try:
            rendered = await prepare_chat(
                self.client,
                request.messages,
                request.chosen_tools,
                request.schema_wanted,
                request.template_variables,
                ending=request.ending,
                truncate_to=context - reserved if request.truncation == "auto" else None,
            )
        except InvalidRequest as error:
            param = request.schema_field if error.param == "response_format" else error.param
            raise InvalidRequest(str(error), param) from None
        question = self._prepare(request, caller, [rendered.prompt], limit, request.best_tokens, rendered.stop)
        question.options["grammar"] = rendered.grammar
        return replace(question, marks=rendered.marks, structure=rendered.structure), rendered

    async def response(self, request: ResponseRequest, caller: str = "") -> tuple[GenerationRequest, ResponseWriter]:
        """Tokenise a /v1/responses request with the stored items that it refers to, and return it with its serialiser.

        Raises DsdError if the request is invalid.
        """
        before: Sequence[Item] = ()
        if request.previous_response_id:
            before = self.remembered.find(caller, request.previous_response_id, "previous_response_id").items
        items = [*before, *self.remembered.resolved(caller, request.items)]
        try:
            question, rendered = await self._prepare_chat(request.as_chat(items), caller)
        except InvalidRequest as error:
            raise InvalidRequest(str(error), request.name_of(error.param)) from None

        def remember(body: dict[str, Any]) -> None:
            if request.store is not False:
                self.remembered.put(caller, body, [*items, *read_items(body["output"])])

        best = request.best_tokens
        logprobs = None if best is None else LogProbabilities(self.client.target.tokenizer, best)
        return question, OutputItemsWriter(request, self.model, rendered.reader(), remember, logprobs)

    async def completion(self, request: CompletionRequest, caller: str = "") -> tuple[GenerationRequest, ResponseWriter]:
        """Validate and tokenise a text completion request, and return it with its serialiser.

        Raises DsdError if it is invalid.
        """
        self.require_model(request.model)
        if request.echo and request.logprobs is not None:
            raise InvalidRequest("echo has no log-probabilities of the prompt; leave out logprobs", "echo")
        target = self.client.target
        prompts = [await self._tokens(partial(target.tokens, prompt), "prompt") for prompt in request.prompts]
        question = self._prepare(request, caller, prompts, request.token_limit, request.logprobs)
        question.options["schema"] = await self._validated_schema(request)
        echoed = [self._prompt_text(prompt) for prompt in request.prompts if request.echo for _ in range(question.choices)]
        form = CompletionFormatter(self._envelope("cmpl"), target.tokenizer, request.logprobs, echoed)
        return question, ChoicesWriter(question, form, request)

    def _prompt_text(self, prompt: str | Sequence[int]) -> str:
        return prompt if isinstance(prompt, str) else str(self.client.target.tokenizer.decode(prompt))

    async def _validated_schema(self, request: Asked) -> Schema | None:
        """Return the request's schema, validated before any KV capacity is reserved.

        Raises InvalidRequest if it is unsupported.
        """
        try:
            await self.client.compile_constraint(schema=request.schema_wanted)
        except UsageError as error:
            raise InvalidRequest(str(error), request.schema_field) from None
        return request.schema_wanted

    def _prepare(
        self,
        request: Asked,
        caller: str,
        prompts: Sequence[Sequence[int]],
        limit: int | None,
        logprobs: int | None,
        stop: Sequence[str] = (),
    ) -> GenerationRequest:
        choices = request.n or 1
        if choices * len(prompts) > MAX_CHOICES:
            raise InvalidRequest(f"n asks for more than {MAX_CHOICES} completions in total; ask for fewer", "n")
        options = ConversationOptions(**self.config.options)
        options["caller"] = caller
        options["sampling"] = self._sampling(request)
        # Reporting the sampled token's log-probability needs at least one top candidate.
        options["logprobs"] = 0 if logprobs is None else max(1, logprobs)
        remaining = self._remaining_context(max(map(len, prompts)))
        default_limit = min(self.config.max_new_tokens or MAX_NEW_TOKENS, remaining)
        if limit is None:
            limit = default_limit
        max_tokens = min(limit, remaining) if limit > 0 else remaining  # llama.cpp clients send -1 for no limit.
        return GenerationRequest(
            prompts=prompts,
            choices=choices,
            max_new_tokens=max_tokens,
            enough_tokens=min(default_limit, max_tokens),
            stop=(*self.config.stop, *request.stops, *stop),
            options=options,
        )

    def _sampling(self, request: Asked) -> Any:
        """Merge the sampling parameters: the request overrides the gateway, which overrides the model.

        A missing seed is drawn here, so that all choices share it.
        """
        names = ("temperature", "top_p", "top_k", "repetition_penalty", "min_p", "frequency_penalty", "presence_penalty")
        overrides = {name: value for name in names if (value := getattr(request, name)) is not None}
        if request.repeat_penalty is not None and request.repetition_penalty in (None, 1):
            overrides["repetition_penalty"] = request.repeat_penalty
        if request.logit_bias:
            overrides["logit_bias"] = tuple(sorted((int(token), bias) for token, bias in request.logit_bias.items()))
        if request.top_k == -1:
            overrides["top_k"] = 0
        if request.top_p == 0:
            overrides |= {"top_p": 1.0, "top_k": 1}  # greedy
        params = replace(self.client.target.sampling, **{**self.config.sampling, **overrides})
        seed = params.seed if request.seed is None else request.seed % 2**64
        return replace(params, seed=secrets.randbits(64) if seed is None or request.seed == -1 else seed)

    def _remaining_context(self, prompt: int) -> int:
        """Return the context length left after `prompt` tokens. Raises PromptTooLong if none is left."""
        remaining = self.client.target.shape.max_positions - prompt
        if remaining < 1:
            limit = self.client.target.shape.max_positions
            # Clients that truncate the prompt or fall back to another model match on the start of this message.
            raise PromptTooLong(f"this model's maximum context length is {limit} tokens, but the prompt has {prompt}; cut it")
        return remaining

    async def _tokens(self, tokenise: Callable[[], list[int]], param: str) -> list[int]:
        """Tokenise in a worker thread, because a long text would block the event loop."""
        try:
            return await asyncio.to_thread(tokenise)
        except UsageError as error:
            raise InvalidRequest(str(error), param) from None

    @property
    def models(self) -> Sequence[str]:
        """The served model's name, followed by its aliases."""
        return tuple(dict.fromkeys((self.model, *self.config.aliases)))

    def require_model(self, name: str | None) -> None:
        """Raise ModelNotFound unless `name` is None or a name of the served model."""
        if name is not None and name not in (*self.models, *self._unlisted_names):
            raise ModelNotFound(f"there is no such model here; there is {' and '.join(map(repr, self.models))}")

    def _envelope(self, prefix: str) -> Envelope:
        return Envelope(f"{prefix}-{uuid.uuid4().hex}", self.model)

    # -- completions -------------------------------------------------------------------------------------------------

    async def whole(self, question: GenerationRequest, form: ResponseWriter, asked_at: float) -> Any:
        """Run all completions of a request and return the response body. Raises DsdError if one of them fails."""
        finished: list[Finished] = []
        async with self._answers(question) as answers, aclosing(answers.events()) as events:
            meter = self.metrics.request(asked_at)
            async for event in events:
                meter.on_event(event)
                if isinstance(event, Finished):
                    finished.append(event)
        finished.sort(key=lambda one: one.index)
        return form.whole(finished)

    async def stream(self, question: GenerationRequest, form: ResponseWriter, asked_at: float) -> AsyncGenerator[bytes, None]:
        """Yield a request's server-sent events.

        An error before the first event is raised; a later one becomes the final event.
        """
        begun = False
        try:
            async with self._answers(question) as answers, aclosing(answers.events()) as events:
                meter = self.metrics.request(asked_at)
                async for event in events:
                    meter.on_event(event)
                    if written := form.write(event):
                        yield written
                        begun = True
            yield form.end()
        except DsdError as error:
            if not begun:
                raise
            failed = failure_of(error)
            log.warning("a completion was cut short: %s", failed.reason)
            yield form.fail(failed)
        except Exception:
            if not begun:
                raise
            log.exception("a completion was cut short by a bug")
            yield form.fail(failure(500, "the gateway failed; its log says why"))

    @asynccontextmanager
    async def _answers(self, question: GenerationRequest) -> AsyncIterator[CompletionGroup]:
        with self.admission.admitted(question.answers):
            answers = CompletionGroup(self.client, self.admission, question)
            self._open.add(answers)
            try:
                async with answers:
                    yield answers
            finally:
                self._open.discard(answers)

    def stop(self) -> None:
        """Interrupt all running requests with an error that tells their clients that the gateway is stopping."""
        for answers in self._open:
            answers.interrupt(PeerLost("the gateway was told to stop; ask again when it is back"))


def served_name(model: str) -> str:
    """Return the model's name in the API. A file, directory or DIRECTORY:QUANTISATION is named by its last path component."""
    path = Path(model).expanduser()
    if path.exists():
        return path.resolve().name if path.is_dir() else path.name  # a file may be a link to a blob that is named by its hash
    directory, _, quantisation = model.rpartition(":")
    return f"{served_name(directory)}:{quantisation}" if directory and Path(directory).expanduser().is_dir() else model
