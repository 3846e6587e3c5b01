"""The gateway itself: requests become questions to the SDK, and what it answers goes out whole or in chunks."""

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
from dsd_client.chat.question import ChatQuestion, chat_question
from dsd_client.client import MAX_NEW_TOKENS, Client, ConversationOptions
from dsd_client.gateway.admission import Admission, AdmissionConfig
from dsd_client.gateway.answers import Answers, Finished, Question
from dsd_client.gateway.chunks import DONE as DONE
from dsd_client.gateway.chunks import KEEP_ALIVE as KEEP_ALIVE
from dsd_client.gateway.chunks import Chunks, Form
from dsd_client.gateway.errors import failure, failure_of
from dsd_client.gateway.forms import ChatForm, CompletionForm, Envelope
from dsd_client.gateway.keys import Keys
from dsd_client.gateway.log_probabilities import LogProbabilities
from dsd_client.gateway.metrics import Metrics
from dsd_client.gateway.remembered import RememberedResponses
from dsd_client.gateway.requests import MAX_CHOICES, Asked, ChatRequest, CompletionRequest
from dsd_client.gateway.response_form import ResponseForm
from dsd_client.gateway.response_requests import Item, ResponseRequest, read_items
from dsd_core.errors import DsdError, ModelNotFound, PeerLost, PromptTooLong, UsageError
from dsd_core.grammar.schema import Schema

log = logging.getLogger(__name__)

TRUNCATION_DIVISOR = 8
"""Truncation frees at most one part in this many of the context for the answer."""


@dataclass(frozen=True, slots=True)
class GatewayConfig:
    """How a gateway answers, where a request does not say otherwise."""

    api_key: str | None = None
    """Without one, whoever can connect may ask."""
    api_keys: Sequence[str] = ()
    """More of them, each of a caller of its own: what is remembered of one drafts for no other."""
    aliases: Sequence[str] = ()
    """Further names of the model: some programs know but one."""
    cors_origins: Sequence[str] = ()
    """Of web pages elsewhere that may ask, such as https://chat.example.org; "*" stands for all."""
    max_new_tokens: int | None = None
    """None: no limit in a chat, else MAX_NEW_TOKENS."""
    stop: Sequence[str] = ()
    sampling: Mapping[str, Any] = field(default_factory=dict)
    """Sampling parameters that replace the model's own."""
    options: ConversationOptions = field(default_factory=lambda: ConversationOptions())
    """Of every conversation."""
    admission: AdmissionConfig = field(default_factory=AdmissionConfig)

    @property
    def keys(self) -> Keys:
        """All of them; none where everybody may ask."""
        return Keys([*self.api_keys, *([] if self.api_key is None else [self.api_key])])


class Gateway:
    """Questions to an open client. It is `ready` when the swarm has answered a moment ago."""

    def __init__(self, client: Client, config: GatewayConfig) -> None:
        self.client = client
        self.config = config
        self.model = served_name(client.target.name)
        self._unlisted_names = (client.target.name, self.model.removesuffix(".gguf"))
        self.admission = Admission(config.admission)
        self.metrics = Metrics(self.admission)
        self.remembered = RememberedResponses()
        self._open: set[Answers] = set()

    # -- questions ---------------------------------------------------------------------------------------------------

    async def chat(self, request: ChatRequest, caller: str = "") -> tuple[Question, Form]:
        """What a chat request asks. Raises DsdError where it cannot be obeyed."""
        question, asked = await self._chat_question(request, caller)
        reader = None if asked.form.is_plain else asked.reader
        form = ChatForm(self._envelope("chatcmpl"), self.client.target.tokenizer, request.best_tokens, reader)
        return question, Chunks(question, form, request)

    async def _chat_question(self, request: ChatRequest, caller: str) -> tuple[Question, ChatQuestion]:
        self.require_model(request.model)
        if request.top_logprobs and not request.logprobs:
            raise InvalidRequest("top_logprobs needs logprobs to be true", "top_logprobs")
        limit = request.token_limit or self.config.max_new_tokens or -1
        context = self.client.target.shape.max_positions
        reserved = min(limit if limit > 0 else context, context // TRUNCATION_DIVISOR)
        try:
            asked = await chat_question(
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
        question = self._question(request, caller, [asked.prompt], limit, request.best_tokens, asked.stop)
        question.options["grammar"] = asked.grammar
        return replace(question, marks=asked.marks, structure=asked.structure), asked

    async def response(self, request: ResponseRequest, caller: str = "") -> tuple[Question, Form]:
        """What /v1/responses is asked: a chat, with what is remembered of it. Raises DsdError where it cannot be obeyed."""
        before: Sequence[Item] = ()
        if request.previous_response_id:
            before = self.remembered.find(caller, request.previous_response_id, "previous_response_id").items
        items = [*before, *self.remembered.resolved(caller, request.items)]
        try:
            question, asked = await self._chat_question(request.as_chat(items), caller)
        except InvalidRequest as error:
            raise InvalidRequest(str(error), request.name_of(error.param)) from None

        def remember(body: dict[str, Any]) -> None:
            if request.store is not False:
                self.remembered.keep(caller, body, [*items, *read_items(body["output"])])

        best = request.best_tokens
        logprobs = None if best is None else LogProbabilities(self.client.target.tokenizer, best)
        return question, ResponseForm(request, self.model, asked.reader(), remember, logprobs)

    async def completion(self, request: CompletionRequest, caller: str = "") -> tuple[Question, Form]:
        """What a completion request asks. Raises DsdError where it cannot be obeyed."""
        self.require_model(request.model)
        if request.echo and request.logprobs is not None:
            raise InvalidRequest("echo has no log-probabilities of the prompt; leave out logprobs", "echo")
        target = self.client.target
        prompts = [await self._tokens(partial(target.tokens, prompt), "prompt") for prompt in request.prompts]
        question = self._question(request, caller, prompts, request.token_limit, request.logprobs)
        question.options["schema"] = await self._obeyable_format(request)
        echoed = [self._prompt_text(prompt) for prompt in request.prompts if request.echo for _ in range(question.choices)]
        form = CompletionForm(self._envelope("cmpl"), target.tokenizer, request.logprobs, echoed)
        return question, Chunks(question, form, request)

    def _prompt_text(self, prompt: str | Sequence[int]) -> str:
        return prompt if isinstance(prompt, str) else str(self.client.target.tokenizer.decode(prompt))

    async def _obeyable_format(self, request: Asked) -> Schema | None:
        """Before anybody is asked for room. Raises InvalidRequest."""
        try:
            await self.client.require_obeyable(schema=request.schema_wanted)
        except UsageError as error:
            raise InvalidRequest(str(error), request.schema_field) from None
        return request.schema_wanted

    def _question(
        self,
        request: Asked,
        caller: str,
        prompts: Sequence[Sequence[int]],
        limit: int | None,
        logprobs: int | None,
        stop: Sequence[str] = (),
    ) -> Question:
        choices = request.n or 1
        if choices * len(prompts) > MAX_CHOICES:
            raise InvalidRequest(f"n asks for more than {MAX_CHOICES} answers in all; ask for fewer", "n")
        options = ConversationOptions(**self.config.options)
        options["caller"] = caller
        options["sampling"] = self._sampling(request)
        # The chosen token's own log-probability is that of the best.
        options["logprobs"] = 0 if logprobs is None else max(1, logprobs)
        room = self._room(max(map(len, prompts)))
        usual = min(self.config.max_new_tokens or MAX_NEW_TOKENS, room)
        if limit is None:
            limit = usual
        most = min(limit, room) if limit > 0 else room  # -1 is how llama.cpp's callers say that there is no limit
        return Question(
            prompts=prompts,
            choices=choices,
            max_new_tokens=most,
            enough_tokens=min(usual, most),
            stop=(*self.config.stop, *request.stops, *stop),
            options=options,
        )

    def _sampling(self, request: Asked) -> Any:
        """The request's parameters over the gateway's over the model's. The seed is drawn here: all choices share it."""
        names = ("temperature", "top_p", "top_k", "repetition_penalty", "min_p", "frequency_penalty", "presence_penalty")
        said = {name: value for name in names if (value := getattr(request, name)) is not None}
        if request.repeat_penalty is not None and request.repetition_penalty in (None, 1):
            said["repetition_penalty"] = request.repeat_penalty
        if request.logit_bias:
            said["logit_bias"] = tuple(sorted((int(token), bias) for token, bias in request.logit_bias.items()))
        if request.top_k == -1:
            said["top_k"] = 0
        if request.top_p == 0:
            said |= {"top_p": 1.0, "top_k": 1}  # the best token alone
        params = replace(self.client.target.sampling, **{**self.config.sampling, **said})
        seed = params.seed if request.seed is None else request.seed % 2**64
        return replace(params, seed=secrets.randbits(64) if seed is None or request.seed == -1 else seed)

    def _room(self, prompt: int) -> int:
        """What the model has positions for, behind the prompt."""
        room = self.client.target.shape.max_positions - prompt
        if room < 1:
            most = self.client.target.shape.max_positions
            # Programs that cut a prompt down, or fall back on another model, look for the first words.
            raise PromptTooLong(f"this model's maximum context length is {most} tokens, but the prompt has {prompt}; cut it")
        return room

    async def _tokens(self, tokenise: Callable[[], list[int]], param: str) -> list[int]:
        """In a thread: a long text takes its time."""
        try:
            return await asyncio.to_thread(tokenise)
        except UsageError as error:
            raise InvalidRequest(str(error), param) from None

    @property
    def models(self) -> Sequence[str]:
        """The names of the one that is served."""
        return tuple(dict.fromkeys((self.model, *self.config.aliases)))

    def require_model(self, name: str | None) -> None:
        """None means whatever there is."""
        if name is not None and name not in (*self.models, *self._unlisted_names):
            raise ModelNotFound(f"there is no such model here; there is {' and '.join(map(repr, self.models))}")

    def _envelope(self, prefix: str) -> Envelope:
        return Envelope(f"{prefix}-{uuid.uuid4().hex}", self.model)

    # -- answers -----------------------------------------------------------------------------------------------------

    async def whole(self, question: Question, form: Form, asked_at: float) -> Any:
        """All answers at once. Raises DsdError."""
        finished: list[Finished] = []
        async with self._answers(question) as answers, aclosing(answers.events()) as events:
            meter = self.metrics.request(asked_at)
            async for event in events:
                meter.on_event(event)
                if isinstance(event, Finished):
                    finished.append(event)
        finished.sort(key=lambda one: one.index)
        return form.whole(finished)

    async def stream(self, question: Question, form: Form, asked_at: float) -> AsyncGenerator[bytes, None]:
        """Server-sent events. A DsdError before the first is raised; a later one is an event, and the last."""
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
            log.warning("an answer was cut short: %s", failed.reason)
            yield form.fail(failed)
        except Exception:
            if not begun:
                raise
            log.exception("an answer was cut short by a bug")
            yield form.fail(failure(500, "the gateway failed; its log says why"))

    @asynccontextmanager
    async def _answers(self, question: Question) -> AsyncIterator[Answers]:
        with self.admission.admitted(question.answers):
            answers = Answers(self.client, self.admission, question)
            self._open.add(answers)
            try:
                async with answers:
                    yield answers
            finally:
                self._open.discard(answers)

    def stop(self) -> None:
        """End what still runs, and say so to whoever listens."""
        for answers in self._open:
            answers.interrupt(PeerLost("the gateway was told to stop; ask again when it is back"))


def served_name(model: str) -> str:
    """Return the model's name for callers: of a file, a directory or DIRECTORY:QUANTISATION, the last part of the path."""
    path = Path(model).expanduser()
    if path.exists():
        return path.resolve().name if path.is_dir() else path.name  # a file may be a link to a blob that is named by its hash
    directory, _, quantisation = model.rpartition(":")
    return f"{served_name(directory)}:{quantisation}" if directory and Path(directory).expanduser().is_dir() else model
