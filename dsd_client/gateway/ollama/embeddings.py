"""Ollama's embedding routes, and the entries of embedding models in its lists."""

import time

from fastapi import APIRouter, Request, Response

from dsd_client.gateway.embeddings.schemas import truncated_inputs
from dsd_client.gateway.embeddings.vectors import vector_json, vectors_response
from dsd_client.gateway.gateway import Gateway
from dsd_client.gateway.http.edge import while_connected
from dsd_client.gateway.http.embedding_memory import reserve_for
from dsd_client.gateway.ollama.requests import EmbedRequest, SingleEmbedRequest
from dsd_client.gateway.ollama.schemas import EmbedResponse, SingleEmbedResponse
from dsd_client.gateway.ollama.writer import nanoseconds


def embed_routes(gateway: Gateway) -> APIRouter:
    routes = APIRouter()

    @routes.post("/embed", response_model=EmbedResponse)
    async def ollama_embed(body: EmbedRequest, request: Request) -> Response:
        """Return a vector of length 1 for each text."""
        asked_at, given = time.monotonic(), body.input or []  # Apps load a model with an empty request.
        work = gateway.embedder.embed(
            [given] if isinstance(given, str) else given,
            body.model,
            truncate=body.truncate is not False,
            dimensions=max(0, body.dimensions or 0) or None,
            may_be_narrower=True,
            reserve=reserve_for(request),
        )
        embedded = await while_connected(request.receive, work)
        durations = {"total_duration": nanoseconds(time.monotonic() - asked_at), "load_duration": 0}
        fields = {"model": body.model or embedded.model, **durations, "prompt_eval_count": embedded.tokens}
        return vectors_response(embedded, fields, "embeddings", map(vector_json, embedded.vectors))

    @routes.post("/embeddings")
    async def ollama_embeddings(body: SingleEmbedRequest, request: Request) -> SingleEmbedResponse:
        """The earlier route, for one text."""
        work = gateway.embedder.embed([body.prompt] if body.prompt else [], body.model, truncate=True)
        embedded = await while_connected(request.receive, work)
        response: SingleEmbedResponse = {"embedding": embedded.vectors.ravel().tolist()}
        if embedded.truncated:
            response["dsd"] = truncated_inputs(embedded.truncated)
        return response

    return routes
