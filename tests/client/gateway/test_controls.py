"""Access to the owner's controls: pause, resume, the model and the join code."""

from functools import cache

import httpx
import pytest

from dsd_client.gateway.app import AppState, create_app
from dsd_client.gateway.config import GatewayConfig
from dsd_client.gateway.gateway import Gateway

pytestmark = pytest.mark.asyncio(loop_scope="session")

COMMAND = "dsd up --join SECRET-CODE"
ROUTES = [("GET", ""), ("POST", "/pause"), ("POST", "/resume"), ("POST", "/invite")]
ROUTES += [("GET", "/models"), ("POST", "/use"), ("GET", "/switch"), ("POST", "/pair"), ("POST", "/unpair")]
ROUTES += [("POST", "/plan"), ("POST", "/switch/cancel"), ("POST", "/drafter/cancel")]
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

    def cancel_drafter(self):
        self.wishes.append("no drafter")

    def cancel_switch(self):
        self.wishes.append("cancel")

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
    keys = {"api_key": api_key, "api_keys": ["user"] if api_key else [], "owner_key": lambda: "owner"}
    return create_app(AppState(Gateway(client, GatewayConfig(**keys, cors_origins=["*"], controls=controls)))), controls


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
        (OWNER, {}),
        ({"Authorization": "Bearer owner"}, {"api_key": "key"}),
        (OWNER | {"Origin": "http://127.0.0.1:4180", "Sec-Fetch-Site": "same-origin"}, {"caller": "::1"}),
        (KEY | {"Host": "pc:4180", "Origin": "http://pc:4180"}, {"api_key": "key", "caller": "192.0.2.7"}),
        (KEY | {"Origin": "https://dsd.example", "Sec-Fetch-Site": "same-origin", "Via": "1.1 proxy"}, {"api_key": "key"}),
    ],
    ids=["curl", "owner without the API key", "own page", "key on the LAN", "key behind a proxy"],
)
async def test_the_controls_answer_to_the_owners_key_and_to_the_api_key(client, headers, options):
    responses, wishes = await call_all(client, headers, **options)
    machine, paused, resumed, invited, models, used, switch, paired, _, planned, *_ = responses
    assert planned.json() == {"model": "next", "fits": True, "spills": False, "rows": {"split": ["SECRET"]}}
    assert [each.json()["is_paused"] for each in (machine, paused, resumed)] == [False, True, False]
    assert wishes == [True, False, "next", "unpair", "cancel", "no drafter"]
    assert (models.json()["choices"], used.json()["state"], switch.json()) == ([], "checking", None)
    assert (invited.json()["command"], invited.headers["Cache-Control"]) == (COMMAND, "no-store")
    assert (paired.json()["link"], paired.headers["Cache-Control"]) == ("SECRET", "no-store")


@pytest.mark.parametrize(
    ("headers", "api_key", "status"),
    [
        ({}, None, 403),
        ({"X-DSD-Owner-Key": "wrong", "x-api-key": "none"}, None, 403),
        ({"X-DSD-Owner-Key": b"\xff"}, None, 403),
        ({}, "key", 401),
        ({"Authorization": "Bearer user"}, "key", 403),
        (OWNER | {"Host": "rebound.example:4180", "Origin": "http://rebound.example:4180"}, None, 403),
        (OWNER | {"Origin": "http://127.0.0.1:3000", "Sec-Fetch-Site": "same-site"}, None, 403),
        (OWNER | {"Origin": "null"}, None, 403),
        (OWNER | {"Origin": "http://["}, None, 403),
        (OWNER | {"Origin": "https://chat.example"}, None, 403),
        (KEY | {"Origin": "https://chat.example"}, "key", 403),
        (OWNER | {"Origin": "app://obsidian.md"}, None, 403),
        (OWNER | {"Origin": "app://127.0.0.1:4180"}, None, 403),
        (OWNER | {"Origin": "http://localhost:3000"}, None, 403),
        (KEY | {"Origin": "chrome-extension://abc", "Sec-Fetch-Site": "none"}, "key", 403),
    ],
    ids=[
        *("another account or a proxy", "wrong key", "not ASCII", "API key missing", "a key of --api-keys"),
        *("DNS rebinding", "another port", "sandboxed page", "malformed origin", "CORS for all", "CORS with a key"),
        *("desktop app", "app named like the gateway", "local page", "extension with a key"),
    ],
)
async def test_the_controls_refuse_other_origins_and_requests_without_their_key(client, headers, api_key, status):
    responses, wishes = await call_all(client, headers, api_key=api_key, routes=ROUTES + MEMBER_ROUTES)
    assert [each.status_code for each in responses] == [status] * len(ROUTES + MEMBER_ROUTES)
    assert wishes == []
    assert not any("SECRET" in each.text or "Access-Control-Allow-Origin" in each.headers for each in responses)


@pytest.mark.parametrize(
    ("paths", "wishes"),
    [(["", ""], [True]), (["", "?at_once=true"], [True, True]), (["?at_once=true"], [True, True])],
    ids=["repeated", "hurried", "at once"],
)
async def test_only_at_once_passes_a_second_wish_for_a_pause_to_the_launcher(client, paths, wishes):
    assert (await call_all(client, OWNER, routes=[("POST", f"/pause{path}") for path in paths]))[1] == wishes


@pytest.mark.parametrize("api_key", [None, "key"])
async def test_the_owner_manages_members(client, api_key):
    responses, wishes = await call_all(client, OWNER, api_key=api_key, routes=MEMBER_ROUTES)
    assert {(each.status_code, each.headers["Cache-Control"]) for each in responses} == {(200, "no-store")}
    assert wishes == [("invite", "east", False), ("revoke", "east", False)]


async def test_the_api_key_does_not_suffice_to_manage_members(client):
    responses, wishes = await call_all(client, KEY | {"X-DSD-Owner-Key": "key"}, api_key="key", routes=MEMBER_ROUTES)
    assert ([each.status_code for each in responses], wishes) == ([403] * 3, [])


@pytest.mark.faults("sessions")
async def test_the_members_routes_are_in_the_schema_but_not_on_the_port_of_paired_devices(client):
    paths = app_of(client, None)[0].openapi()["paths"]
    paired = httpx.ASGITransport(
        create_app(AppState(Gateway(client, GatewayConfig(controls=RecordingControls(), owner_key=lambda: "owner"))), "key")
    )
    async with httpx.AsyncClient(transport=paired, base_url="http://127.0.0.1:4280", headers=KEY | OWNER) as http:
        for method, path in MEMBER_ROUTES:
            assert {"OwnerKey": []} in paths[f"/v1/dsd/machine{path}"][method.lower()]["security"]
            assert (await http.request(method, f"/v1/dsd/machine{path}", json=BODY)).status_code == 404


async def test_plain_serve_has_no_controls(served_gateway):
    async with httpx.AsyncClient(base_url=served_gateway.url) as http:
        assert {(await http.request(method, f"/v1/dsd/machine{path}")).status_code for method, path in ROUTES} == {404}
