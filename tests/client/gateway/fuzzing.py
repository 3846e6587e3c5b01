"""Schemathesis asks a gateway what its schema allows, and what it does not."""

from typing import Any

import pytest
import requests  # noqa: F401  # It hides a warning of urllib3 during its import, which is unreliable in a thread.
import schemathesis
from hypothesis import HealthCheck, Phase, given, settings
from schemathesis.generation import GenerationMode
from schemathesis.specs.openapi.checks import negative_data_rejection, positive_data_acceptance

from dsd_client.gateway.http.edge import MAX_BODY_BYTES
from dsd_client.gateway.protocol.sampler_chain import read_chain, without_skipped_samplers
from tests.client.gateway.conftest import ServedGateway

OPERATIONS = [
    ("/v1/chat/completions", "POST"),
    ("/v1/completions", "POST"),
    ("/v1/responses", "POST"),
    ("/v1/responses/{response_id}", "GET"),
    ("/v1/responses/{response_id}", "DELETE"),
    ("/v1/models", "GET"),
    ("/v1/models/{name}", "GET"),
    ("/v1/dsd/swarm", "GET"),
    ("/metrics", "GET"),
    ("/health", "GET"),
    ("/ready", "GET"),
]
MORE_OPERATIONS = [
    ("/v1/responses/input_tokens", "POST"),
    ("/v1/messages", "POST"),
    ("/v1/messages/count_tokens", "POST"),
    ("/completion", "POST"),
    ("/infill", "POST"),
    ("/tokenize", "POST"),
    ("/detokenize", "POST"),
    ("/tokenizer_info", "GET"),
    ("/v1/dsd/documents", "POST"),
    ("/api/chat", "POST"),
    ("/api/generate", "POST"),
    ("/api/show", "POST"),
    ("/api/pull", "POST"),
    ("/api/tags", "GET"),
    ("/api/ps", "GET"),
]
"""The operations that only the fault tests fuzz, to keep the others short."""
EMBEDDING_OPERATIONS = ["/v1/embeddings", "/v1/rerank", "/api/embed", "/api/embeddings"]
"""The POST operations that need an embedding or reranking model."""
FEW_TOKENS = 3
PLAIN = {
    "/v1/chat/completions": {"messages": [{"role": "user", "content": "hi"}]},
    "/v1/completions": {"prompt": "hi"},
    "/v1/responses": {"input": "hi"},
    "/v1/responses/input_tokens": {"input": "hi"},
    "/v1/messages": {"messages": [{"role": "user", "content": "hi"}]},
    "/v1/messages/count_tokens": {"messages": [{"role": "user", "content": "hi"}]},
    "/completion": {"prompt": "hi"},
    "/infill": {"input_prefix": "hi", "input_suffix": ""},
    "/tokenize": {"content": "hi"},
    "/detokenize": {"tokens": [1]},
    "/api/chat": {"messages": [{"role": "user", "content": "hi"}]},
    "/api/generate": {"prompt": "hi"},
    "/v1/dsd/documents": {"file_data": "aGk="},
    "/api/show": {},
    "/api/pull": {},
    "/v1/embeddings": {"input": "hi"},
    "/v1/rerank": {"query": "hi", "documents": ["a", "b"]},
    "/api/embed": {"input": "hi"},
    "/api/embeddings": {"prompt": "hi"},
}
NEVER_OK = ("/v1/models/{name}", "/v1/responses/{response_id}", "/infill")
"""The operations whose random ids name nothing, or that the test model lacks the tokens for."""
GATEWAY_DRAWS = pytest.mark.filterwarnings("ignore:Do not use the `random` module")
"""The strategies do not: the gateway, in the same process, draws which peers to ask while they run."""


def _has_ignored_fields(body: Any) -> bool:
    """Whether a request sets a field of a sampler that it also switches off. Any value is then accepted."""
    if not isinstance(body, dict):
        return False
    effective = without_skipped_samplers(body, read_chain(body.get("samplers")))
    return any(effective[name] is not value for name, value in body.items())


def fuzz(gateway: ServedGateway, path: str, method: str, mode: GenerationMode, cases: int, model: str = "") -> dict[int, int]:
    """Raises what schemathesis finds wrong. Returns how many responses had each status."""
    schema = schemathesis.openapi.from_url(f"{gateway.url}/openapi.json")
    # A generated body may exceed the gateway's limit. Schemathesis would take the 413 for an acceptance.
    rejection = schema.config.checks.negative_data_rejection
    rejection.expected_statuses = [*rejection.expected_statuses, "413"]
    operation = schema[path][method]
    statuses: dict[int, int] = {}

    @settings(
        max_examples=cases,
        deadline=None,
        derandomize=True,
        database=None,
        phases=[Phase.generate],
        suppress_health_check=list(HealthCheck),
    )
    @given(case=operation.as_strategy(generation_mode=mode))
    def ask(case: Any) -> None:
        if mode is GenerationMode.POSITIVE and isinstance(case.body, dict):
            stream = sum(statuses.values()) % 2 == 0
            limits = {"max_tokens": FEW_TOKENS, "max_completion_tokens": None, "max_output_tokens": FEW_TOKENS}
            case.body |= {"model": model or gateway.model, "stream": stream, **limits}
            for choices in ("n", "n_cmpl"):
                if isinstance(case.body.get(choices), int | float):  # JSON Schema counts 42.0 as an integer.
                    case.body[choices] = min(case.body[choices], FEW_TOKENS)
            if path.startswith("/api/") and isinstance(options := case.body.get("options"), dict):
                options["num_predict"] = FEW_TOKENS
            if sum(statuses.values()) % 5 == 0:  # a plain question, so that answers are looked at too
                case.body = {name: case.body[name] for name in ("model", "stream", *limits)} | PLAIN[path]
        # That top_logprobs needs logprobs, say, or how long a prompt may be, no schema says.
        excluded = [positive_data_acceptance]
        if _has_ignored_fields(case.body):
            excluded.append(negative_data_rejection)
        response = case.call_and_validate(excluded_checks=excluded)
        assert response.status_code != 413 or len(response.request.body) > MAX_BODY_BYTES
        statuses[response.status_code] = statuses.get(response.status_code, 0) + 1

    ask()
    return statuses
