"""The routes under /api."""

import asyncio
import time
from contextlib import suppress
from typing import Any

from fastapi import APIRouter, Request, Response
from fastapi.responses import JSONResponse

from dsd_client.gateway.engine.generation import GenerationRequest
from dsd_client.gateway.gateway import Gateway
from dsd_client.gateway.http.edge import while_connected
from dsd_client.gateway.http.endpoint import StreamForm, caller_of, error_responses, generate
from dsd_client.gateway.models.model_cards import DEFAULT_IN_OLLAMA, ModelCard
from dsd_client.gateway.ollama.embeddings import embed_routes
from dsd_client.gateway.ollama.models import listed_model, running_model, shown_model, with_ollama_names
from dsd_client.gateway.ollama.requests import GenerateRequest, OllamaChatRequest, PullRequest, ShowRequest
from dsd_client.gateway.ollama.schemas import ChatResponse, GenerateResponse, ModelList, OllamaVersion, PullResponse, ShownModel
from dsd_client.gateway.ollama.writer import NDJSON, OllamaWriter, empty_response, encode_line, shown_name
from dsd_client.gateway.protocol.errors import NotReady
from dsd_client.gateway.protocol.ollama_errors import OllamaError
from dsd_core.errors import ErrorText, ModelNotFound, UsageError

VERSION = "0.13.4"
"""The release of Ollama whose fields these routes have. Apps refuse older ones: `codex --oss` asks for this one."""
LINES: dict[int | str, dict[str, Any]] = {200: {"content": {NDJSON: {}}}}
NO_DOWNLOAD = ErrorText(
    "that model is not available here, and a request downloads none",
    "run `dsd use MODEL` on the machine that created the swarm",
    "start the gateway with `--embedding-model MODEL`",
)
UNSUPPORTED = {
    "create": "DSD has no Modelfiles; send `system` and `options` with each request, or create the model in Ollama "
    "and run `dsd use ollama:NAME`",
    "copy": "DSD keeps no copies of a model; the setting `alias` gives it another name",
    "delete": "a request never deletes a model; run `dsd rm MODEL` on each machine",
    "push": "DSD uploads no models; push it with Ollama",
}
"""Ollama's routes that manage models, each with the cause of its refusal and what to do."""


def ollama_routes(gateway: Gateway) -> APIRouter:
    routes = APIRouter(prefix="/api", responses=error_responses(OllamaError))
    routes.include_router(embed_routes(gateway))

    @routes.post("/chat", response_model=ChatResponse, responses=LINES)
    async def ollama_chat(body: OllamaChatRequest, request: Request) -> Response:
        return await _generate(gateway, body, request)

    @routes.post("/generate", response_model=GenerateResponse, responses=LINES)
    async def ollama_generate(body: GenerateRequest, request: Request) -> Response:
        return await _generate(gateway, body, request)

    @routes.get("/version")
    async def ollama_version() -> OllamaVersion:
        """Report the release of Ollama that this API follows."""
        return {"version": VERSION}

    @routes.get("/tags")
    async def ollama_tags() -> ModelList:
        """List the models that a request can name."""
        return {"models": [listed_model(card) for card in with_ollama_names(await _all_cards(gateway))]}

    @routes.get("/ps")
    async def ollama_ps() -> ModelList:
        """List the models that are loaded."""
        aliases = (*gateway.config.aliases, DEFAULT_IN_OLLAMA)
        cards = [card for card in await _all_cards(gateway) if card.is_served and card.name not in aliases]
        return {"models": [running_model(card) for card in with_ollama_names(cards)]}

    @routes.post("/show")
    async def ollama_show(body: ShowRequest) -> ShownModel:
        """Describe a model, without a switch to it."""
        return shown_model(await gateway.cards.find(body.model or body.name))

    @routes.post("/pull", response_model=PullResponse, responses=LINES)
    async def ollama_pull(body: PullRequest) -> Response:
        """Succeed if a request can name the model. Nothing is downloaded, and the swarm does not switch."""
        try:
            await gateway.cards.find(body.model or body.name)
        except ModelNotFound:
            raise UsageError(NO_DOWNLOAD) from None
        return Response(encode_line({"status": "success"}), media_type="application/json" if body.stream is False else NDJSON)

    for name, refusal in UNSUPPORTED.items():
        _refuse(routes, name, refusal)
    _refuse(routes, "blobs/{digest}", UNSUPPORTED["create"])
    return routes


async def _all_cards(gateway: Gateway) -> list[ModelCard]:
    """Describe the chat models, and then the embedding models, which also work while the swarm is not ready."""
    chat_models: list[ModelCard] = []
    with suppress(NotReady):
        chat_models = await gateway.cards.chat_models()
    return [*chat_models, *await gateway.cards.embedding_models()]


async def _generate(gateway: Gateway, body: OllamaChatRequest | GenerateRequest, request: Request) -> Response:
    if body.is_empty:
        loaded = await while_connected(request.receive, _load(gateway, body))
        return Response(encode_line(loaded), media_type=NDJSON) if body.is_stream else JSONResponse(loaded)
    asked_at = time.monotonic()

    async def translate() -> tuple[GenerationRequest, OllamaWriter]:
        inference = await asyncio.to_thread(body.as_inference, gateway.config.max_new_tokens or -1)
        generation = await gateway.prepare(inference, caller_of(request))
        return generation, await asyncio.to_thread(OllamaWriter, body, generation, asked_at)

    form = StreamForm(OllamaWriter.fail, lambda: encode_line(empty_response(body, body.model or "")), media_type=NDJSON)
    return await generate(gateway, request, translate, is_stream=body.is_stream, form=form)


async def _load(gateway: Gateway, body: OllamaChatRequest | GenerateRequest) -> dict[str, Any]:
    """Answer a request without input, with which Ollama's apps load a model ahead of time, or unload it."""
    if body.asks_to_unload:  # Others may be using the swarm's model.
        card = await gateway.cards.find(body.model)
        return empty_response(body, body.model or card.name) | {"done": True, "done_reason": "unload"}
    async with gateway.using(body.model) as model:
        return empty_response(body, shown_name(body, model)) | {"done": True, "done_reason": "load"}


def _refuse(routes: APIRouter, path: str, refusal: str) -> None:
    @routes.api_route(f"/{path}", methods=["POST", "DELETE"], include_in_schema=False)
    async def unsupported() -> None:
        raise UsageError(refusal)
