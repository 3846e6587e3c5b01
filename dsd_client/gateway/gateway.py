"""The gateway's core: runs the internal requests of all APIs, with admission control and metrics."""

import asyncio
import logging
from collections.abc import AsyncGenerator, AsyncIterator, Sequence
from contextlib import AsyncExitStack, aclosing, asynccontextmanager, nullcontext
from dataclasses import replace
from typing import Any

from dsd_client.chat.document_parts import has_documents, with_document_texts
from dsd_client.chat.documents.extractor import Extractor
from dsd_client.chat.messages import InvalidRequest
from dsd_client.embeddings.embedder import Embedder
from dsd_client.gateway.config import GatewayConfig
from dsd_client.gateway.engine.admission import Admission
from dsd_client.gateway.engine.generation import CompletionGroup, GenerationRequest
from dsd_client.gateway.engine.long_requests import Queues
from dsd_client.gateway.engine.metrics import Metrics
from dsd_client.gateway.engine.preprocessor import Preprocessor
from dsd_client.gateway.engine.request_size import add_request_bytes
from dsd_client.gateway.models.model_cards import ModelCards
from dsd_client.gateway.models.model_picker import ModelPicker
from dsd_client.gateway.models.model_router import ModelRouter
from dsd_client.gateway.models.served_model import ServedModel, served_name
from dsd_client.gateway.protocol.errors import Failure, failure, failure_of
from dsd_client.gateway.protocol.events import ChunkEvent, Finished, ResponseWriter
from dsd_client.gateway.protocol.inference import Chat, InferenceRequest
from dsd_client.processing.images.prompt import release_files
from dsd_client.swarm.client import SwarmClient
from dsd_client.swarm.config import ClientConfig
from dsd_client.swarm.own_node import is_served_for, wake_own_node
from dsd_core.errors import DsdError, ErrorText, PeerLost
from dsd_core.reporting.swarm_wait import SwarmWait

log = logging.getLogger(__name__)


class Gateway:
    """Serves requests through one `SwarmClient` for each model. Until it has one, whatever needs a model raises NotReady."""

    def __init__(self, client: SwarmClient | None, config: GatewayConfig, client_config: ClientConfig | None = None) -> None:
        """`client_config` configures the clients that the gateway opens for further models."""
        self.config = config
        self.client_config = client_config
        self.admission = Admission(config.admission)
        self.metrics = Metrics(self.admission)
        self.embedder = Embedder(config.embedding_models)
        self.documents = Extractor()
        self.router = ModelRouter(config.aliases, client_config or ClientConfig(), self._interrupt_unstarted)
        self.picker = ModelPicker(self.router)
        self.cards = ModelCards(self.picker, self.embedder, config.sampling)
        self.expulsion = ""
        """Why the swarm no longer admits this machine, or ""."""
        self._queues = Queues()
        self._open: dict[CompletionGroup, ServedModel] = {}
        if client is not None:
            self.open(client)

    def open(self, client: SwarmClient, cleanup: AsyncExitStack | None = None) -> None:
        """Make `client`'s model the default. The gateway calls `cleanup` once the swarm has left that model."""
        self.router.open(ServedModel(client, served_name(client.target.name), cleanup))

    def wait(self, state: SwarmWait) -> None:
        """Record why there is no client yet."""
        self.router.wait(state)

    @property
    def waiting(self) -> SwarmWait | None:
        """Why the gateway has no default model, or None while it has one."""
        return self.router.waiting

    @property
    def client(self) -> SwarmClient:
        """The default model's client."""
        return self.router.default.client

    @property
    def model(self) -> str:
        """The default model's name."""
        return self.router.default.name

    # -- requests ----------------------------------------------------------------------------------------------------

    @asynccontextmanager
    async def using(self, name: str | None) -> AsyncIterator[ServedModel]:
        """Yield the model that a request names, and keep it loaded during the block. Raises like `ModelPicker.get`."""
        model = await self.picker.get(name)
        with model.in_use():
            yield model

    @asynccontextmanager
    async def reading(self, name: str | None) -> AsyncIterator[ServedModel]:
        """Yield the model like `using`, for a request that generates nothing and so is not worth a switch."""
        model = await self.picker.unserved(name) or await self.picker.get(name)
        with model.in_use():
            yield model

    def preprocessor(self, model: ServedModel) -> Preprocessor:
        return Preprocessor(model, self.config, self._queues)

    async def prepare(self, request: InferenceRequest, caller: str = "") -> GenerationRequest:
        """Validate and tokenise a request. Raises DsdError if it is invalid, naming the field as the request's API does."""
        if self.config.is_public:
            await wake_own_node(self._is_default_served)
        request = await self.with_document_texts(request, caller)
        if unserved := await self.picker.unserved(request.model):  # An invalid request must not cost others their model.
            with unserved.in_use():
                await self.preprocessor(unserved).prepare(request, caller)
        async with self.using(request.model) as model:
            return await self.preprocessor(model).prepare(request, caller)

    async def _is_default_served(self) -> bool:
        if self.waiting:
            return False
        with self.router.default.in_use():
            return await is_served_for(nullcontext(self.client))

    async def tokenize(self, request: InferenceRequest, caller: str = "") -> Sequence[int]:
        """Return the token ids of a chat's prompt, even if it exceeds the context length. Raises like `prepare`."""
        request = await self.with_document_texts(request, caller)
        async with self.reading(request.model) as model:
            return await self.preprocessor(model).tokenize(request, caller)

    async def with_document_texts(self, request: InferenceRequest, caller: str) -> InferenceRequest:
        """Extract a chat's files. This comes before the preprocessor, whose queues go by a request's length in text."""
        chat = request.prompt
        if not isinstance(chat, Chat) or not has_documents(chat.messages):
            return request
        try:
            messages, warnings = await with_document_texts(chat.messages, self.documents, caller, add_request_bytes.get())
        except InvalidRequest as error:
            raise InvalidRequest(ErrorText.of(error), request.field_name(error.param)) from None
        return replace(request, prompt=replace(chat, messages=messages), warnings=warnings)

    # -- completions -------------------------------------------------------------------------------------------------

    async def whole(self, request: GenerationRequest, form: ResponseWriter, asked_at: float) -> Any:
        """Run all completions of a request and return the response body. Raises DsdError if one of them fails."""
        finished: list[Finished] = []
        async with self._answers(request) as answers, aclosing(answers.events()) as events:
            meter = self.metrics.request(asked_at)
            async for event in events:
                meter.on_event(event)
                if isinstance(event, Finished):
                    finished.append(event)
        finished.sort(key=lambda one: one.index)
        if request.prompt_logprobs is not None or len(request.prompts) > 1:  # Formatting may decode thousands of tokens.
            return await asyncio.to_thread(form.whole, finished)
        return form.whole(finished)

    async def stream(
        self, request: GenerationRequest, form: ResponseWriter, asked_at: float, *, silent_since: float | None = None
    ) -> AsyncGenerator[bytes, None]:
        """Yield a request's server-sent events. `silent_since` is the loop's time from which the first keep-alive is due.

        An error is raised until the stages have accepted the request, which may be after keep-alives and positions in a queue.
        A later one becomes the final event.
        """
        begun = False
        try:
            async with self._answers(request) as answers, aclosing(answers.events()) as events:
                meter = self.metrics.request(asked_at)
                answers.note_write(silent_since)
                async for event in events:
                    meter.on_event(event)
                    has_scores = isinstance(event, ChunkEvent) and event.scores is not None
                    if written := await asyncio.to_thread(form.write, event) if has_scores else form.write(event):
                        yield written
                        answers.note_write()
                        begun = answers.has_started
            yield form.end()
        except Exception as error:
            if not begun:
                raise
            yield form.fail(stream_failure(error))

    @asynccontextmanager
    async def _answers(self, request: GenerationRequest) -> AsyncIterator[CompletionGroup]:
        model, concurrency = request.model, self.admission.concurrency_for(request.answers)
        with model.in_use(), self.picker.answering(model), self.admission.admitted(concurrency, request.sender):
            answers = CompletionGroup(model.client, self.admission, request, concurrency, model.score_cache)
            self._open[answers] = model
            try:
                async with answers:
                    yield answers
            finally:
                del self._open[answers]
                for prompt in request.prompts:
                    release_files(prompt)

    def _interrupt_unstarted(self, retired: ServedModel) -> None:
        """End the wait of requests for a model that the swarm has left. The nodes finish those that they have accepted."""
        for answers, model in self._open.items():
            if model is retired and not answers.has_started:
                answers.interrupt(retired.retirement_error())

    def stop(self) -> None:
        """Interrupt all running requests with an error that tells their clients that the gateway is stopping."""
        message = ErrorText("the gateway was told to stop", "ask again when it is back")
        self.router.stop()
        self.picker.stop()
        self._queues.interrupt(PeerLost(message))
        for answers in self._open:
            answers.interrupt(PeerLost(message))


def stream_failure(error: Exception) -> Failure:
    """Log the error that ends an open stream, and return it for the stream's last event."""
    if not isinstance(error, DsdError):
        log.error("a completion was cut short by a bug", exc_info=error)
        return failure(500, "the gateway failed; its log says why")
    failed = failure_of(error)
    log.warning("a completion was cut short: %s", failed.reason)
    return failed
