"""The routes /v1/embeddings and /v1/rerank. They run on this machine, and need no node."""

import asyncio
import json
import uuid

from fastapi import APIRouter, Request, Response

from dsd_client.chat.messages import InvalidRequest
from dsd_client.embeddings.results import Ranking
from dsd_client.gateway.embeddings.schemas import (
    EmbeddingList,
    EmbeddingRequest,
    RerankRequest,
    RerankResult,
    RerankResults,
    truncated_inputs,
)
from dsd_client.gateway.embeddings.vectors import vector_base64, vector_json, vectors_response
from dsd_client.gateway.gateway import Gateway
from dsd_client.gateway.http.edge import while_connected
from dsd_client.gateway.http.embedding_memory import reserve_for


def embedding_routes(gateway: Gateway) -> APIRouter:
    routes = APIRouter()

    @routes.post("/v1/embeddings", response_model=EmbeddingList)
    async def embeddings(body: EmbeddingRequest, request: Request) -> Response:
        """Return a vector of length 1 for each text."""
        texts = [body.input] if isinstance(body.input, str) else body.input
        if not texts:
            raise InvalidRequest("input is empty", "input", "send at least one text")
        work = gateway.embedder.embed(
            texts, body.model, truncate=bool(body.truncate), dimensions=body.dimensions, reserve=reserve_for(request)
        )
        embedded = await while_connected(request.receive, work)
        vectors = map(vector_base64 if body.encoding_format == "base64" else vector_json, embedded.vectors)
        items = (b'{"object":"embedding","index":%d,"embedding":%s}' % each for each in enumerate(vectors))
        usage = {"prompt_tokens": embedded.tokens, "total_tokens": embedded.tokens}
        return vectors_response(embedded, {"object": "list", "usage": usage}, "data", items)

    @routes.post("/v1/rerank", response_model=RerankResults)
    @routes.post("/v2/rerank", include_in_schema=False)  # Cohere's present client asks here.
    async def rerank(body: RerankRequest, request: Request) -> Response:
        """Order documents by their relevance to a query, the most relevant first."""
        work = gateway.embedder.rerank(
            body.query,
            [document if isinstance(document, str) else document.text for document in body.documents],
            body.model,
            top_n=body.top_n,
            truncate=body.truncate is not False,
            max_document_tokens=body.max_tokens_per_doc,
            reserve=reserve_for(request),
        )
        ranking = await while_connected(request.receive, work)
        content = await asyncio.to_thread(_rerank_results, ranking, has_documents=bool(body.return_documents))
        return Response(content, media_type="application/json")

    return routes


def _rerank_results(ranking: Ranking, *, has_documents: bool) -> str:
    results: list[RerankResult] = []
    for document in ranking.documents:
        results.append({"index": document.index, "relevance_score": document.score})
        if has_documents:
            results[-1]["document"] = {"text": document.text}
    response: RerankResults = {
        "id": f"rerank-{uuid.uuid4().hex}",
        "model": ranking.model,
        "results": results,
        "usage": {"prompt_tokens": ranking.tokens, "total_tokens": ranking.tokens},
    }
    if ranking.truncated:
        response["dsd"] = truncated_inputs(ranking.truncated)
    return json.dumps(response)
