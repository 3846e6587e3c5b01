"""Whose requests may switch the model."""

import httpx
import pytest

from dsd_client.gateway.auth import accounts
from dsd_client.gateway.models.model_picker import ModelPicker
from dsd_client.gateway.models.switch_consent import owners_app
from dsd_core.network.peer_account import Account
from tests.client.gateway.conftest import OWNER_KEY, served

OWN, OTHER = Account("1000", "mia", is_own=True), Account("1001", "tom", is_own=False)
KEYS = {"api_key": "main", "api_keys": ["guest"]}
PAGE, OWNERS_KEY = {"X-DSD-Page": "1"}, {"X-DSD-Owner-Key": OWNER_KEY}


@pytest.mark.parametrize(
    ("config", "account", "headers", "app"),
    [
        ({}, OWN, {}, "curl/8.0"),
        ({}, OWN, {"User-Agent": ""}, "an app"),
        ({}, OWN, PAGE, None),
        ({}, OWN, {"Sec-Fetch-Site": "same-origin"}, None),
        ({}, OWN, {"X-Forwarded-For": "192.0.2.1"}, None),
        ({}, OWN, PAGE | OWNERS_KEY, "the page"),
        ({}, OTHER, {}, None),
        ({}, None, {}, None),
        ({}, OTHER, {"Authorization": f"Bearer {OWNER_KEY}"}, "curl/8.0"),
        (KEYS, None, {"x-api-key": "main"}, "curl/8.0"),
        (KEYS, OWN, {"x-api-key": "guest"}, None),
        (KEYS, None, {"x-api-key": "guest"} | OWNERS_KEY, "curl/8.0"),
    ],
)
@pytest.mark.faults("sessions")
async def test_a_request_is_the_owners_by_a_key_of_the_controls_or_outside_the_page_by_its_account(
    client, monkeypatch, config, account, headers, app
):
    async def stored(picker):
        seen.append(owners_app.get())
        return {}

    seen = []
    monkeypatch.setattr(accounts, "peer_account", lambda connection: account)
    monkeypatch.setattr(ModelPicker, "stored", stored)
    async with served(client, **config) as gateway, httpx.AsyncClient(base_url=gateway.url) as http:
        assert (await http.get("/v1/models", headers={"User-Agent": "curl/8.0 (Linux)"} | headers)).is_success
    assert seen == [app]
