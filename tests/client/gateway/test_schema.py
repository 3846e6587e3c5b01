"""The gateway conforms to its OpenAPI schema. Only a few cases run here; tests/faults/ has more."""

import asyncio

import pytest
from schemathesis.generation import GenerationMode

from dsd_client.gateway.app import create_app
from tests.client.gateway.conftest import ServedGateway
from tests.client.gateway.fuzzing import GATEWAY_DRAWS, NEVER_OK, OPERATIONS, fuzz

CASES = 15
pytestmark = GATEWAY_DRAWS


@pytest.mark.faults("sessions")
@pytest.mark.parametrize(("path", "method"), OPERATIONS)
async def test_responses_conform_to_the_openapi_schema(served_gateway: ServedGateway, path: str, method: str) -> None:
    statuses = await asyncio.to_thread(fuzz, served_gateway, path, method, GenerationMode.POSITIVE, CASES)
    assert statuses.get(200) or path in NEVER_OK


@pytest.mark.faults("sessions")
@pytest.mark.parametrize(("path", "method"), [operation for operation in OPERATIONS if operation[1] == "POST"])
async def test_requests_that_violate_the_openapi_schema_are_refused(
    served_gateway: ServedGateway, path: str, method: str
) -> None:
    statuses = await asyncio.to_thread(fuzz, served_gateway, path, method, GenerationMode.NEGATIVE, CASES)
    assert statuses.get(400)


@pytest.mark.faults("sessions")
async def test_no_schema_is_named_by_its_module_path(served_gateway: ServedGateway) -> None:
    """Two classes of one name get such names, which changes the types of generated clients."""
    schemas = create_app(served_gateway.state).openapi()["components"]["schemas"]
    assert "Thinking" in schemas
    assert [name for name in schemas if "__" in name] == []
