"""Ollama's embedding routes, and the entries of embedding models in its lists."""

import asyncio
import json
import time

from fastapi import APIRouter, Request, Response

from dsd_client.embeddings.results import Embeddings
from dsd_client.gateway.embeddings.vectors import vectors_json
from dsd_client.gateway.gateway import Gateway
from dsd_client.gateway.http.edge import while_connected
from dsd_client.gateway.ollama.requests import EmbedRequest, SingleEmbedRequest
from dsd_client.gateway.ollama.schemas import EmbedResponse, SingleEmbedResponse
from dsd_client.gateway.ollama.writer import nanoseconds


def embed_routes(gateway: Gateway) -> APIRouter:
    routes = APIRouter()

    @routes.post("/embed", response_model=EmbedResponse)
    async def ollama_embed(body: EmbedRequest, request: Request) -> Response:
        """Return a vector of length 1 for each text."""
        asked_at, texts = time.monotonic(), [body.input] if isinstance(body.input, str) else body.input
        work = gateway.embedder.embed(texts, body.model, truncate=body.truncate is not False, dimensions=body.dimensions)
        embedded = await while_connected(request.receive, work)
        return Response(await asyncio.to_thread(_encode, embedded, time.monotonic() - asked_at), media_type="application/json")

    @routes.post("/embeddings")
    async def ollama_embeddings(body: SingleEmbedRequest, request: Request) -> SingleEmbedResponse:
        """The earlier route, for one text."""
        embedded = await while_connected(request.receive, gateway.embedder.embed([body.prompt], body.model, truncate=True))
        return {"embedding": embedded.vectors[0].tolist()}

    return routes


def _encode(embedded: Embeddings, seconds: float) -> bytes:
    facts = {"model": embedded.model, "total_duration": nanoseconds(seconds), "prompt_eval_count": embedded.tokens}
    return b'{"embeddings":[%s],%s' % (b",".join(vectors_json(embedded.vectors)), json.dumps(facts).encode()[1:])
