"""/v1/embeddings and /v1/rerank give what transformers computes, on a gateway that has no swarm yet."""

import asyncio

import httpx
import numpy as np
import ollama
import pytest
import pytest_asyncio
from openai import AsyncOpenAI

from dsd_client import PromptTooLong
from dsd_client.gateway.http import embedding_memory
from dsd_engine.llama_cpp.embeddings.client import Encoder
from testbed.burst import post_at_once
from tests.client.embeddings.tiny_encoders import CONTEXT, TEXTS, WIDTH, assert_same_vectors
from tests.client.gateway.conftest import served
from tests.conftest import eventually

KEY = "the key"
EMBED, RERANK = "/v1/embeddings", "/v1/rerank"
VALID = {EMBED: {"model": "tiny-encoder", "input": "a"}, RERANK: {"model": "tiny-reranker", "query": "a", "documents": ["b"]}}
OLLAMA = "/api/embed"
VALID |= {OLLAMA: VALID[EMBED], "/api/embeddings": {"model": "tiny-encoder"}, "/v2/rerank": VALID[RERANK]}
LONG = "secret " * CONTEXT


@pytest_asyncio.fixture(scope="module", loop_scope="session")
async def gateway(encoder, reranker, empty_caches):
    async with served(None, api_key=KEY, embedding_models=[str(encoder), str(reranker)]) as running:
        assert running.gateway.embedder.loaded == []
        yield running
    assert running.gateway.embedder.loaded == []


@pytest_asyncio.fixture(scope="module", loop_scope="session")
async def http(gateway):
    async with httpx.AsyncClient(base_url=gateway.url, headers={"x-api-key": KEY}, timeout=60) as opened:
        yield opened


async def post(http, path, status=200, **fields):
    response = await http.post(path, json=VALID[path] | fields)
    assert response.status_code == status, response.text
    return response.json()


async def vectors(http, **fields):
    return np.array([each["embedding"] for each in (await post(http, EMBED, **fields))["data"]])


@pytest.mark.faults("sessions")
@pytest.mark.parametrize("options", [{}, {"encoding_format": "float"}], ids=["base64", "float"])
async def test_openais_client_gets_the_vectors_of_transformers(gateway, encoder, options):
    texts = TEXTS * 30  # several passes, and several turns of the tokenizer
    async with AsyncOpenAI(base_url=f"{gateway.url}/v1", api_key=KEY) as openai:
        response = await openai.embeddings.create(model="tiny-encoder", input=texts, **options)
    assert [each.index for each in response.data] == list(range(len(texts)))
    assert_same_vectors([each.embedding for each in response.data], np.tile(encoder.vectors(TEXTS), (30, 1)))
    assert response.usage.prompt_tokens == sum(len(encoder.tokenizer.encode(text)) for text in texts)


async def test_an_input_may_fill_the_context_and_a_longer_one_is_refused_unless_it_may_be_truncated(http, encoder):
    longest = "a b " * (CONTEXT // 2 - 1)
    assert len(encoder.tokenizer.encode(longest)) == CONTEXT
    assert_same_vectors(await vectors(http, input=["a", longest, "b"]), encoder.vectors(["a", longest, "b"]))
    assert_same_vectors(await vectors(http, input=longest + "c " * 100_000, truncate=True), encoder.vectors([longest]))
    error = (await post(http, EMBED, 400, input=["a", longest + "c"]))["error"]
    assert error["code"] == "context_length_exceeded"
    assert f"is {CONTEXT} tokens, but input.1 has {CONTEXT + 1}; split it, or set truncate" in error["message"]


async def test_dimensions_keep_the_first_values_at_length_one(http, encoder):
    first = encoder.vectors(["a"])[:, :8]
    assert_same_vectors(await vectors(http, dimensions=8), first / np.linalg.norm(first))


async def test_documents_are_ranked_by_the_scores_of_transformers(http, reranker):
    scores = reranker.scores("how many shells?", TEXTS)
    results = (await post(http, RERANK, query="how many shells?", documents=TEXTS))["results"]
    assert [each["index"] for each in results] == np.argsort(-scores).tolist()
    assert [each["relevance_score"] for each in results] == pytest.approx(sorted(scores, reverse=True), abs=2e-3)
    objects = [{"text": text} for text in TEXTS]
    best = await post(http, RERANK, query="how many shells?", documents=objects, top_n=1, return_documents=True)
    assert best["results"] == [results[0] | {"document": objects[scores.argmax()]}]


async def test_truncation_cuts_the_document_and_keeps_a_short_query(http, reranker):
    [result] = (await post(http, RERANK, query="why", documents=["a " * 900]))["results"]
    assert result["relevance_score"] == pytest.approx(reranker.scores("why", ["a " * (CONTEXT - 6)])[0], abs=2e-3)


async def test_a_query_does_not_wait_for_a_whole_index(http, gateway):
    index = asyncio.create_task(gateway.gateway.embedder.embed(["sea " * 80] * 300, "tiny-encoder"))
    await asyncio.sleep(0)
    await gateway.gateway.embedder.embed(["a"], "tiny-encoder")
    assert not index.done()
    index.cancel()
    assert len(await vectors(http)) == 1


@pytest.mark.parametrize(
    ("path", "fields", "status", "cause"),
    [
        (EMBED, {"input": []}, 400, "input is empty"),
        (EMBED, {"input": None}, 400, "input"),
        (EMBED, {"input": "a " * 1_000_000}, 400, "2,000,000 characters"),
        (EMBED, {"input": [[1, 2]]}, 400, "check_embedding_ctx_length=False"),
        (EMBED, {"dimensions": WIDTH + 1}, 400, f"from 1 to {WIDTH}"),
        (EMBED, {"model": "text-embedding-3-small"}, 404, "sentence-transformers/all-MiniLM-L6-v2"),
        (EMBED, {"model": "someone/else"}, 404, "--embedding-model"),
        (EMBED, {"model": "tiny-reranker"}, 400, "is a reranking model"),
        (RERANK, {"model": "tiny-encoder"}, 400, "is an embedding model"),
        (RERANK, {"query": ""}, 400, "the query is empty"),
        (RERANK, {"documents": []}, 400, "documents is empty"),
        (RERANK, {"documents": ["a", "a " * CONTEXT], "truncate": False}, 400, "documents.1 with the query"),
        (RERANK, {"top_n": 0}, 400, "top_n"),
    ],
)
async def test_bad_input_gets_a_clear_error_in_openais_shape(http, path, fields, status, cause):
    error = (await post(http, path, status, **fields))["error"]
    assert error.keys() >= {"message", "type", "param", "code"}
    assert cause in error["message"]


async def test_a_request_cannot_name_a_path_that_the_owner_has_not_offered(http, encoder):
    await post(http, EMBED, 404, model=f"{encoder}/../tiny-encoder")


@pytest.mark.parametrize(
    ("path", "fields", "truncated"),
    [
        (EMBED, {"input": ["a", LONG, "b", "a" + " " * 40 * CONTEXT + "b"], "truncate": True}, [1, 3]),
        (OLLAMA, {"input": ["a", LONG]}, [1]),
        ("/api/embeddings", {"prompt": LONG}, [0]),
        (RERANK, {"documents": ["a", LONG], "top_n": 1}, [1]),
        (RERANK, {"query": LONG}, [0]),
        ("/v2/rerank", {"documents": ["a b c", "a b"], "max_tokens_per_doc": 2}, [0]),
    ],
)
async def test_every_truncation_is_reported_in_the_response_and_the_log(http, caplog, path, fields, truncated):
    assert "dsd" not in await post(http, path)
    assert "truncated" not in caplog.text
    assert (await post(http, path, **fields))["dsd"] == {"truncated": {"inputs": len(truncated)}, "truncated_inputs": truncated}
    assert f"truncated {len(truncated)} of" in caplog.text
    assert "secret" not in caplog.text


async def test_max_tokens_per_doc_keeps_the_start_of_each_document(http, reranker):
    [result] = (await post(http, "/v2/rerank", documents=["x y " + LONG], max_tokens_per_doc=2))["results"]
    assert result["relevance_score"] == pytest.approx(reranker.scores("a", ["x y"])[0], abs=2e-3)


async def test_an_empty_text_keeps_its_place_in_a_batch(http, encoder):
    texts = ["a", "", " ", "b"]
    assert_same_vectors(await vectors(http, input=texts), encoder.vectors(texts))
    assert_same_vectors((await post(http, OLLAMA, input=texts))["embeddings"], encoder.vectors(texts))
    assert len((await post(http, RERANK, documents=texts))["results"]) == len(texts)


async def test_ollama_s_routes_take_an_empty_request_and_any_dimensions(http):
    for nothing in ([], "", None):
        assert (await post(http, OLLAMA, input=nothing))["embeddings"] == []
    assert await post(http, "/api/embeddings", prompt="") == {"embedding": []}
    for dimensions in (-1, 0, 1536):
        assert np.shape((await post(http, OLLAMA, dimensions=dimensions))["embeddings"]) == (1, WIDTH)


@pytest.mark.faults("sessions")
async def test_a_batch_may_have_thousands_of_texts_and_many_megabytes(http, encoder):
    texts, expected = ["a", "b", "c"] * 700, np.tile(encoder.vectors("abc"), (700, 1))
    texts[0] += " " * (5 << 20)
    assert_same_vectors((await post(http, OLLAMA, input=texts))["embeddings"], expected)
    assert_same_vectors(await vectors(http, input=texts, truncate=True), expected)
    assert len((await post(http, RERANK, documents=texts))["results"]) == len(texts)


@pytest.fixture
def passes(monkeypatch):
    """The number of inputs in each pass."""
    sizes, compute = [], Encoder.compute
    monkeypatch.setattr(Encoder, "compute", lambda self, inputs: sizes.append(len(inputs)) or compute(self, inputs))
    return sizes


@pytest.mark.parametrize("count", [300, pytest.param(1000, marks=pytest.mark.faults("load"))])
async def test_a_burst_of_requests_shares_passes_and_each_gets_its_own_vector(gateway, encoder, passes, count):
    bodies = [VALID[OLLAMA] | {"input": [str(index % 10)]} for index in range(count)]
    responses = await post_at_once(gateway.url + OLLAMA, bodies, KEY)
    expected = np.tile(encoder.vectors("0123456789"), (count // 10, 1))
    assert_same_vectors([each["embeddings"][0] for each in responses], expected)
    assert sum(passes) == count
    assert len(passes) <= count / 10


async def test_cancelled_and_refused_requests_leave_the_others_alone(gateway, encoder, passes):
    embed = gateway.gateway.embedder.embed
    index = asyncio.create_task(embed(["sea " * 160] * 100, "tiny-encoder"))
    refused, _ = await asyncio.gather(embed([LONG], "tiny-encoder"), embed(["b"], "tiny-encoder"), return_exceptions=True)
    index.cancel()
    assert isinstance(refused, PromptTooLong)
    assert_same_vectors((await embed(["a"] * 100, "tiny-encoder")).vectors[:1], encoder.vectors("a"))
    assert sum(passes) < 150


@pytest.mark.parametrize("path", VALID)
async def test_past_the_memory_bound_a_request_is_refused_while_the_others_wait(http, gateway, monkeypatch, path):
    budget = gateway.state.embedding_memory
    await post(http, EMBED)
    monkeypatch.setattr(embedding_memory, "MAX_HELD_BYTES", 4 * embedding_memory.REQUEST_BYTES)
    async with gateway.gateway.embedder._using("tiny-encoder", "") as model, model._turn:
        waiting = asyncio.gather(*(post(http, EMBED) for _ in range(3)))
        await eventually(lambda: model.requests == 4)
        response = await http.post(path, json=VALID[path])
        assert (response.status_code, response.headers["retry-after"]) == (429, "2")
    await waiting
    await eventually(lambda: budget.held == 0)


@pytest.mark.parametrize("texts", [["a" * 70_000], ["a"] * 5000, ["a"] * 1500], ids=["bytes", "texts", "vectors"])
async def test_a_request_that_could_never_fit_gets_413_before_any_pass(http, monkeypatch, passes, texts):
    monkeypatch.setattr(embedding_memory, "MAX_HELD_BYTES", 1 << 20)
    assert "1 MiB for embeddings; send its texts in several" in (await post(http, OLLAMA, 413, input=texts))["error"]
    assert passes == []


@pytest.mark.parametrize("path", [EMBED, RERANK])
async def test_the_key_is_required(http, path):
    assert (await http.post(path, json=VALID[path], headers={"x-api-key": "wrong"})).status_code == 401


@pytest_asyncio.fixture(scope="module", loop_scope="session")
async def ollamas(gateway):
    async with ollama.AsyncClient(gateway.url, headers={"Authorization": f"Bearer {KEY}"}, trust_env=False) as opened:
        yield opened


async def test_ollama_s_client_gets_the_same_vectors_and_finds_the_model(ollamas, encoder):
    response = await ollamas.embed("tiny-encoder:latest", TEXTS)
    assert_same_vectors(response.embeddings, encoder.vectors(TEXTS))
    assert response.prompt_eval_count == sum(len(encoder.tokenizer.encode(text)) for text in TEXTS)
    assert_same_vectors([(await ollamas.embeddings("tiny-encoder", "a")).embedding], encoder.vectors(["a"]))
    assert np.shape((await ollamas.embed("tiny-encoder", "a " * 2 * CONTEXT, dimensions=8)).embeddings) == (1, 8)
    for listing in (await ollamas.list(), await ollamas.ps()):
        assert f"{encoder}:latest" in [model.model for model in listing.models]
    assert response.model == "tiny-encoder:latest"
    described = (await ollamas.show("all-minilm")).modelinfo
    assert (described["bert.embedding_length"], described["bert.context_length"]) == (384, 512)
    for name in ("tiny-encoder", "all-minilm"):
        assert (await ollamas.show(name)).capabilities == ["embedding"]


@pytest.mark.sampled("sessions")
@pytest.mark.parametrize(
    ("fields", "status", "words"),
    [
        ({"input": "a " * 2 * CONTEXT, "truncate": False}, 400, f"{CONTEXT} tokens"),
        ({"input": "a", "model": "unknown"}, 404, "not found"),
    ],
)
async def test_bad_input_to_ollama_s_route_gets_its_error_format(ollamas, fields, status, words):
    with pytest.raises(ollama.ResponseError) as refusal:
        await ollamas.embed(**{"model": "tiny-encoder"} | fields)
    assert (refusal.value.status_code, type(refusal.value.error)) == (status, str)
    assert words in refusal.value.error
