"""Who may use the owner's controls: pause, resume, the model and the join code."""

import asyncio
from functools import cache

import httpx
import pytest

from dsd_client.gateway.app import create_app
from dsd_client.gateway.gateway import Gateway, GatewayConfig
from tests.client.gateway.conftest import served

pytestmark = pytest.mark.asyncio(loop_scope="session")

COMMAND = "dsd up --join SECRET-CODE"
ROUTES = [("GET", ""), ("POST", "/pause"), ("POST", "/resume"), ("POST", "/invite")]
ROUTES += [("GET", "/models"), ("POST", "/use"), ("GET", "/switch"), ("POST", "/pair"), ("POST", "/unpair")]
ROUTES += [("POST", "/plan")]
MEMBER_ROUTES = [("GET", "/members"), ("POST", "/members/invite"), ("POST", "/members/revoke")]
OWNER = {"X-DSD-Owner-Key": "owner"}
BODY = {"model": "next", "name": "east"}
KEY = {"Authorization": "Bearer key"}


class RecordingControls:
    def __init__(self):
        self.wishes = []

    def machine(self):
        return {"state": "serving", "detail": "", "is_paused": self.wishes[-1:] == [True], "peer_id": None}

    def set_paused(self, is_paused):
        self.wishes.append(is_paused)

    def invitation(self):
        return {"command": COMMAND, "command_with_host": None}

    def pair(self):
        return {"link": "SECRET", "other_links": [], "qr_code": []}

    def unpair(self):
        self.wishes.append("unpair")

    def models(self, records):
        return {"choices": [], "refusal": "SECRET"}

    def plan(self, model, records):
        return {"model": model, "fits": True, "spills": False, "rows": {"split": ["SECRET"]}}

    def use(self, model):
        self.wishes.append(model)
        return {"model": model, "state": "checking", "detail": "", "loaded_bytes": 0, "total_bytes": 0}

    def switch(self):
        return None

    def owner_key(self):
        return "owner"

    def invite(self, name, *, may_serve):
        self.wishes.append(("invite", name, may_serve))
        return {"name": name, "command": COMMAND, "notes": []}

    async def members(self):
        return {"invitations": [], "shared_code": {"is_retired": False, "nodes": ["SECRET"]}}

    async def revoke(self, name, *, shared_code):
        self.wishes.append(("revoke", name, shared_code))
        return {"message": "revoked", "notes": []}


@cache
def app_of(client, api_key):
    """Return an application whose API is open to every origin, and its controls."""
    controls = RecordingControls()
    return create_app(Gateway(client, GatewayConfig(api_key=api_key, cors_origins=["*"], controls=controls))), controls


async def call_all(client, headers, *, caller="127.0.0.1", api_key=None, routes=ROUTES):
    """Call every control as if from the address `caller`. Return the responses, and the wishes that got through."""
    app, controls = app_of(client, api_key)
    controls.wishes = []
    transport = httpx.ASGITransport(app, client=(caller, 50000))
    async with httpx.AsyncClient(transport=transport, base_url="http://127.0.0.1:4180", headers=headers) as http:
        responses = [await http.request(method, f"/v1/dsd/machine{path}", json=BODY) for method, path in routes]
    return responses, controls.wishes


@pytest.mark.sampled("sessions")
@pytest.mark.parametrize(
    ("headers", "options"),
    [
        ({}, {}),
        ({"Origin": "http://127.0.0.1:4180", "Sec-Fetch-Site": "same-origin"}, {"caller": "::1"}),
        (KEY | {"Host": "pc:4180", "Origin": "http://pc:4180"}, {"api_key": "key", "caller": "192.0.2.7"}),
        (KEY | {"Origin": "https://dsd.example", "Sec-Fetch-Site": "same-origin", "Via": "1.1 proxy"}, {"api_key": "key"}),
    ],
    ids=["curl", "own page", "key on the LAN", "key behind a proxy"],
)
async def test_the_controls_answer_on_loopback_or_with_a_key(client, headers, options):
    responses, wishes = await call_all(client, headers, **options)
    machine, paused, resumed, invited, models, used, switch, paired, _, planned = responses
    assert planned.json() == {"model": "next", "fits": True, "spills": False, "rows": {"split": ["SECRET"]}}
    assert [each.json()["is_paused"] for each in (machine, paused, resumed)] == [False, True, False]
    assert wishes == [True, False, "next", "unpair"]
    assert (models.json()["choices"], used.json()["state"], switch.json()) == ([], "checking", None)
    assert (invited.json()["command"], invited.headers["Cache-Control"]) == (COMMAND, "no-store")
    assert (paired.json()["link"], paired.headers["Cache-Control"]) == ("SECRET", "no-store")


@pytest.mark.parametrize(
    ("headers", "options", "status"),
    [
        ({}, {"caller": "192.0.2.7"}, 403),
        ({"Host": "rebound.example:4180", "Origin": "http://rebound.example:4180", "Sec-Fetch-Site": "same-origin"}, {}, 403),
        ({"X-Forwarded-For": "127.0.0.1"}, {}, 403),
        ({"Origin": "https://dsd.example", "Sec-Fetch-Site": "same-origin"}, {}, 403),
        ({"Origin": "http://127.0.0.1:3000", "Sec-Fetch-Site": "same-site"}, {}, 403),
        ({"Origin": "null"}, {}, 403),
        ({"Origin": "http://["}, {}, 403),
        ({"Origin": "https://chat.example"}, {}, 403),
        (KEY | {"Origin": "https://chat.example"}, {"api_key": "key"}, 403),
        ({}, {"api_key": "key"}, 401),
        ({"Host": "host.docker.internal:4180"}, {}, 403),
        ({"Host": "pc.local:4180", "Origin": "http://pc.local:4180", "Sec-Fetch-Site": "same-origin"}, {}, 403),
        ({"Origin": "app://obsidian.md"}, {}, 403),
        ({"Origin": "app://127.0.0.1:4180"}, {}, 403),
        ({"Origin": "http://localhost:3000"}, {}, 403),
        (KEY | {"Origin": "chrome-extension://abc", "Sec-Fetch-Site": "none"}, {"api_key": "key"}, 403),
    ],
    ids=[
        *("another machine", "DNS rebinding", "proxy", "proxy without headers", "another port", "sandboxed page"),
        *("malformed origin", "CORS for all", "CORS with a key", "key missing on loopback"),
        *("container", "mDNS name", "desktop app", "app named like the gateway", "local page", "extension with a key"),
    ],
)
async def test_the_controls_refuse_remote_cross_origin_and_unauthenticated_requests(client, headers, options, status):
    responses, wishes = await call_all(client, headers | OWNER, routes=ROUTES + MEMBER_ROUTES, **options)
    assert [each.status_code for each in responses] == [status] * len(ROUTES + MEMBER_ROUTES)
    assert wishes == []
    assert not any("SECRET" in each.text or "Access-Control-Allow-Origin" in each.headers for each in responses)


@pytest.mark.parametrize("api_key", [None, "key"])
async def test_the_owner_manages_members_on_this_machine(client, api_key):
    responses, wishes = await call_all(client, KEY | OWNER, api_key=api_key, routes=MEMBER_ROUTES)
    assert {(each.status_code, each.headers["Cache-Control"]) for each in responses} == {(200, "no-store")}
    assert wishes == [("invite", "east", False), ("revoke", "east", False)]


@pytest.mark.parametrize("api_key", [None, "key"])
@pytest.mark.parametrize(
    ("headers", "caller"),
    [
        ({}, "127.0.0.1"),
        ({"X-DSD-Owner-Key": "key"}, "127.0.0.1"),
        ({"X-DSD-Owner-Key": b"\xff"}, "127.0.0.1"),
        (OWNER, "192.0.2.7"),
        (OWNER | {"Via": "1.1 proxy"}, "127.0.0.1"),
        (OWNER | {"Host": "rebound.example:4180", "Sec-Fetch-Site": "same-origin"}, "127.0.0.1"),
    ],
    ids=["tunnel or silent proxy", "API key as the owner's", "not ASCII", "LAN", "proxy", "DNS rebinding"],
)
async def test_neither_an_api_key_nor_loopback_suffices_to_manage_members(client, headers, caller, api_key):
    responses, wishes = await call_all(client, KEY | headers, caller=caller, api_key=api_key, routes=MEMBER_ROUTES)
    assert ([each.status_code for each in responses], wishes) == ([403] * 3, [])


@pytest.mark.faults("sessions")
async def test_the_members_routes_are_in_the_schema_but_not_on_the_port_of_paired_devices(client):
    paths = app_of(client, None)[0].openapi()["paths"]
    paired = httpx.ASGITransport(create_app(Gateway(client, GatewayConfig(controls=RecordingControls())), "key"))
    async with httpx.AsyncClient(transport=paired, base_url="http://127.0.0.1:4280", headers=KEY | OWNER) as http:
        for method, path in MEMBER_ROUTES:
            assert paths[f"/v1/dsd/machine{path}"][method.lower()]["security"] == [{"OwnerKey": []}]
            assert (await http.request(method, f"/v1/dsd/machine{path}", json=BODY)).status_code == 404


async def test_a_request_as_nginx_forwards_it_by_default_is_refused(client):
    async with served(client, controls=RecordingControls()) as gateway:
        port = httpx.URL(gateway.url).port
        reader, writer = await asyncio.open_connection("127.0.0.1", port)
        writer.write(f"POST /v1/dsd/machine/invite HTTP/1.0\r\nHost: 127.0.0.1:{port}\r\n\r\n".encode())
        response = await reader.read()
        writer.close()
        await writer.wait_closed()
    assert response.startswith(b"HTTP/1.1 403")
    assert b'"not_local"' in response


async def test_plain_serve_has_no_controls(served_gateway):
    async with httpx.AsyncClient(base_url=served_gateway.url) as http:
        assert {(await http.request(method, f"/v1/dsd/machine{path}")).status_code for method, path in ROUTES} == {404}
