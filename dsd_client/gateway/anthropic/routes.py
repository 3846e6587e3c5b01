"""The routes /v1/messages and /v1/messages/count_tokens."""

import asyncio

from fastapi import APIRouter, Request, Response

from dsd_client.gateway.anthropic.requests import CountTokensRequest, MessagesRequest
from dsd_client.gateway.anthropic.schemas import MessageBody, TokenCount
from dsd_client.gateway.anthropic.writer import MessageWriter
from dsd_client.gateway.engine.generation import GenerationRequest
from dsd_client.gateway.gateway import Gateway
from dsd_client.gateway.http.endpoint import STREAM, StreamForm, caller_of, error_responses, generate
from dsd_client.gateway.protocol.anthropic_errors import AnthropicError


def anthropic_routes(gateway: Gateway) -> APIRouter:
    routes = APIRouter(responses=error_responses(AnthropicError))

    @routes.post("/v1/messages", response_model=MessageBody, responses=STREAM)
    async def messages(body: MessagesRequest, request: Request) -> Response:
        async def translate() -> tuple[GenerationRequest, MessageWriter]:
            generation = await gateway.prepare(await asyncio.to_thread(body.as_inference), caller_of(request))
            return generation, MessageWriter(body, generation, generation.model.name, generation.context_length)

        form = StreamForm(MessageWriter.fail, resume=MessageWriter.resume)
        return await generate(gateway, request, translate, is_stream=body.stream, form=form)

    @routes.post("/v1/messages/count_tokens")
    async def count_tokens(body: CountTokensRequest, request: Request) -> TokenCount:
        """Count the tokens of the prompt that /v1/messages would build."""
        return {"input_tokens": len(await gateway.tokenize(await asyncio.to_thread(body.as_inference), caller_of(request)))}

    return routes
