"""Generated requests to the embedding routes cause no server error, and every response conforms to the schema."""

import asyncio

import pytest
from schemathesis.generation import GenerationMode

from dsd_client.embeddings import embedder
from tests.client.gateway.conftest import served
from tests.client.gateway.fuzzing import EMBEDDING_OPERATIONS, GATEWAY_DRAWS, fuzz
from tests.scale import count

CASES = count(40, 40, 100)
pytestmark = [GATEWAY_DRAWS, pytest.mark.faults("openapi")]


@pytest.mark.parametrize("path", EMBEDDING_OPERATIONS)
async def test_generated_requests_get_vectors_or_a_refusal(encoder, reranker, monkeypatch, path):
    monkeypatch.setattr(embedder, "DEFAULT_EMBEDDER", str(encoder))
    monkeypatch.setattr(embedder, "DEFAULT_RERANKER", str(reranker))
    model = str(reranker if "rerank" in path else encoder)
    async with served(None, embedding_models=[str(encoder), str(reranker)]) as gateway:
        for mode, status in ((GenerationMode.POSITIVE, 200), (GenerationMode.NEGATIVE, 400)):
            statuses = await asyncio.to_thread(fuzz, gateway, path, "POST", mode, CASES, model)
            assert statuses.get(status)
            assert max(statuses) < 500
