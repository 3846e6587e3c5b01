"""The host names and origins that a gateway without a key answers. The requests reach it in memory."""

from functools import cache

import httpx
import pytest

from dsd_client.gateway.app import AppState, create_app
from dsd_client.gateway.config import GatewayConfig
from dsd_client.gateway.gateway import Gateway

pytestmark = pytest.mark.quick


@cache
def app():
    return create_app(AppState(Gateway(None, GatewayConfig(cors_origins=["moz-extension://*", "https://*.example.org"]))))


async def send(headers, method="GET", path="/api/version"):
    async with httpx.AsyncClient(transport=httpx.ASGITransport(app()), base_url="http://127.0.0.1:4180") as http:
        return await http.request(method, path, headers=headers)


async def outcome(origin):
    """Return the statuses of a preflight and of a request, and the origins that they allow."""
    preflight = await send({"Origin": origin, "Access-Control-Request-Method": "POST"}, "OPTIONS", "/v1/chat/completions")
    responses = preflight, await send({"Origin": origin})
    return [(each.status_code, each.headers.get("Access-Control-Allow-Origin")) for each in responses]


@pytest.mark.parametrize("host", ["host.docker.internal:1", "pc", "PC.local", "app.localhost", "10.0.2.2:1", "0.0.0.0:11434"])
async def test_a_local_host_name_is_answered_unless_a_proxy_forwards_it(host, monkeypatch):
    monkeypatch.setattr("socket.gethostname", lambda: "Pc.lan")
    assert (await send({"Host": host})).status_code == 200
    assert (await send({"Host": host, "X-Forwarded-For": "192.0.2.7"})).status_code == 403


@pytest.mark.parametrize("host", ["chat.example", "host.docker.internal.example", "example.notlocal", "evil.local", ""])
async def test_a_host_name_that_another_machine_can_have_is_refused(host):
    assert (await send({"Host": host})).status_code == 403


@pytest.mark.parametrize(
    "origin",
    [
        *("app://obsidian.md", "file://", "tauri://localhost", "http://tauri.localhost", "vscode-webview://abc"),
        *("http://localhost:3000", "https://127.0.0.1", "moz-extension://abc", "https://chat.example.org"),
    ],
)
async def test_local_and_named_origins_are_allowed(origin):
    assert await outcome(origin) == [(200, origin), (200, origin)]


@pytest.mark.parametrize(
    "origin",
    [
        *("null", "chrome-extension://abc", "https://chat.example", "http://localhost.example", "http://127.0.0.1.example"),
        *("https://chat.example.org.example", "https://notexample.org", "http://pc.local"),
    ],
)
async def test_other_origins_are_refused(origin):
    assert await outcome(origin) == [(400, None), (403, None)]


async def test_the_root_is_the_page_only_for_callers_that_ask_for_html():
    assert (await send({}, path="/")).text == "Ollama is running"
    assert "<title>" in (await send({"Accept": "text/html,*/*;q=0.8"}, path="/")).text
