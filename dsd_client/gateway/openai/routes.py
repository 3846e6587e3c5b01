"""The routes /v1/chat/completions, /v1/completions and /v1/models."""

import asyncio
import uuid
from dataclasses import replace
from functools import partial
from typing import Any

from fastapi import APIRouter, Request, Response

from dsd_client.gateway.engine.generation import GenerationRequest
from dsd_client.gateway.gateway import Gateway
from dsd_client.gateway.http.endpoint import STREAM, caller_of, generate
from dsd_client.gateway.models.model_cards import ModelCard
from dsd_client.gateway.openai.choices import ChatFormatter, CompletionFormatter, Envelope
from dsd_client.gateway.openai.requests import ChatRequest, CompletionRequest
from dsd_client.gateway.openai.schemas import ChatCompletion, Completion, Model, Models
from dsd_client.gateway.openai.writer import ChoicesWriter
from dsd_client.gateway.protocol.anthropic_errors import is_anthropic_request


def openai_routes(gateway: Gateway) -> APIRouter:
    routes = APIRouter()

    @routes.post("/v1/chat/completions", response_model=ChatCompletion, responses=STREAM)
    async def chat_completions(body: ChatRequest, request: Request) -> Response:
        translate = partial(translate_chat, gateway, body, caller_of(request))
        return await generate(gateway, request, translate, is_stream=body.stream)

    @routes.post("/v1/completions", response_model=Completion, responses=STREAM)
    async def completions(body: CompletionRequest, request: Request) -> Response:
        translate = partial(translate_completion, gateway, body, caller_of(request))
        return await generate(gateway, request, translate, is_stream=body.stream)

    @routes.get("/v1/models")
    async def models(request: Request) -> Models:
        """List the default model, its aliases, the swarm's other models, the stored ones, and the embedding models."""
        cards = await gateway.cards.chat_models()
        if not is_anthropic_request(request.scope):  # That API has no embeddings.
            cards += await gateway.cards.embedding_models()
        reasoning = await asyncio.to_thread(gateway.config.reasoning)
        return {"object": "list", "data": [model_entry(card, reasoning) for card in cards], "has_more": False}

    @routes.get("/v1/models/{name:path}")
    async def one_model(name: str) -> Model:
        return model_entry(await gateway.cards.find(name), await asyncio.to_thread(gateway.config.reasoning))

    return routes


async def translate_chat(gateway: Gateway, body: ChatRequest, caller: str = "") -> tuple[GenerationRequest, ChoicesWriter]:
    """Return a chat's tokenised request and its writer. Raises DsdError if the request is invalid."""
    generation = await gateway.prepare(body.as_inference(), caller)
    generation = replace(generation, reports_encoding=bool(body.dsd.tokens))
    envelope = Envelope(f"chatcmpl-{uuid.uuid4().hex}", generation.model.name)
    tokenizer = generation.model.client.target.tokenizer
    formatter = ChatFormatter(envelope, tokenizer, body.best_tokens, generation.output_format.is_plain)
    return generation, ChoicesWriter(generation, formatter, body)


async def translate_completion(
    gateway: Gateway, body: CompletionRequest, caller: str = ""
) -> tuple[GenerationRequest, ChoicesWriter]:
    """Return a text completion's tokenised request and its writer. Raises DsdError if the request is invalid."""
    generation = await gateway.prepare(body.as_inference(), caller)
    tokenizer = generation.model.client.target.tokenizer
    echoed: list[str] = []
    if body.echo:
        texts = await asyncio.to_thread(lambda: [_text(prompt, tokenizer) for prompt in body.prompts])
        echoed = [text for text in texts for _ in range(generation.choices)]
    envelope = Envelope(f"cmpl-{uuid.uuid4().hex}", generation.model.name)
    formatter = CompletionFormatter(envelope, tokenizer, body.logprobs, echoed)
    return generation, ChoicesWriter(generation, formatter, body)


def _text(prompt: str | list[int], tokenizer: Any) -> str:
    return prompt if isinstance(prompt, str) else str(tokenizer.decode(prompt))


def model_entry(card: ModelCard, default_reasoning: str | None = None) -> Model:
    """Return an entry of /v1/models, with each fact under every name that clients look for."""
    entry: Model = {
        "id": card.name,
        "object": "model",
        "created": 0,
        "owned_by": "dsd",
        "max_model_len": card.context_length,  # vLLM
        "context_length": card.context_length,  # OpenRouter
        "meta": {"n_ctx": card.context_length, "n_ctx_train": card.max_positions},  # llama.cpp
        "status": {"value": "loaded" if card.is_served else "loading" if card.is_loading else "unloaded"},  # llama.cpp's router
        "type": "model",
        "display_name": card.name,
        "lifecycle": "active",
        "created_at": "1970-01-01T00:00:00Z",
        "max_input_tokens": card.context_length,
    }
    if card.is_second:
        entry["is_second"] = True
    if default_reasoning is not None and not card.embeds:
        entry["default_reasoning"] = default_reasoning
    if card.embeds:
        entry["architecture"] = {"input_modalities": ["text"], "output_modalities": ["embeddings"]}
    elif card.takes_images is not None:
        inputs = ["text", "image"] if card.takes_images else ["text"]
        entry["architecture"] = {"input_modalities": inputs, "output_modalities": ["text"]}
        entry["capabilities"] = {"vision": card.takes_images, "image_input": {"supported": card.takes_images}}
    return entry
