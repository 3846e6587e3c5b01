"""Generated cases for each gateway operation: no 5xx, and every response conforms to the schema."""

import asyncio

import pytest
from schemathesis.generation import GenerationMode

from tests.client.gateway.conftest import ServedGateway, client, served_gateway  # noqa: F401
from tests.client.gateway.fuzzing import GATEWAY_DRAWS, MORE_OPERATIONS, OPERATIONS, fuzz
from tests.scale import count

CASES = {"POST": count(100, 100, 500), "GET": count(200, 200, 1000), "DELETE": count(200, 200, 1000)}
"""The number of cases for each mode. A POST has two modes."""
pytestmark = [GATEWAY_DRAWS, pytest.mark.faults("openapi")]


@pytest.mark.parametrize(
    ("path", "method", "mode"),
    # A path without parameters allows nothing to be wrong with it.
    [
        (path, method, mode)
        for path, method in (*OPERATIONS, *MORE_OPERATIONS)
        for mode in GenerationMode
        if method == "POST" or mode is GenerationMode.POSITIVE
    ],
)
async def test_generated_requests_never_cause_a_server_error(
    served_gateway: ServedGateway,  # noqa: F811
    path: str,
    method: str,
    mode: GenerationMode,
) -> None:
    statuses = await asyncio.to_thread(fuzz, served_gateway, path, method, mode, CASES[method])
    print(path, mode.value, statuses)
    assert not any(status >= 500 for status in statuses)
