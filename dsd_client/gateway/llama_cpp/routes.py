"""The routes /completion and /infill."""

from typing import Any

from fastapi import APIRouter, Request, Response

from dsd_client.gateway.engine.generation import GenerationRequest
from dsd_client.gateway.gateway import Gateway
from dsd_client.gateway.http.endpoint import STREAM, caller_of, generate
from dsd_client.gateway.llama_cpp.requests import InfillRequest, NativeCompletionRequest
from dsd_client.gateway.llama_cpp.writer import NativeWriter
from dsd_client.gateway.models.infill_model import with_infill_model

Completions = dict[str, Any] | list[dict[str, Any]]


def llama_cpp_routes(gateway: Gateway) -> APIRouter:
    routes = APIRouter()

    async def complete(body: NativeCompletionRequest | InfillRequest, request: Request) -> Response:
        async def translate() -> tuple[GenerationRequest, NativeWriter]:
            inference = await with_infill_model(gateway.router, body.as_inference())
            generation = await gateway.prepare(inference, caller_of(request))
            return generation, NativeWriter(body, generation.model.name)

        return await generate(gateway, request, translate, is_stream=body.stream)

    @routes.post("/completion", response_model=Completions, responses=STREAM)
    async def completion(body: NativeCompletionRequest, request: Request) -> Response:
        return await complete(body, request)

    @routes.post("/infill", response_model=Completions, responses=STREAM)
    async def infill(body: InfillRequest, request: Request) -> Response:
        """Generate the text between a prefix and a suffix, if the model has fill-in-the-middle tokens."""
        return await complete(body, request)

    return routes
