"""The status page's port and JSON. tests/faults/test_page_status.py opens it in a browser."""

import asyncio
import json
import random
import sys
from contextlib import asynccontextmanager, nullcontext
from dataclasses import replace
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import httpx
import pytest

from dsd_client.gateway.config import GatewayConfig
from dsd_client.gateway.gateway import Gateway
from dsd_client.gateway.web import status_page
from dsd_client.gateway.web.public_status import MAX_LISTED_MACHINES, entry_addresses, public_status, published_address
from dsd_client.gateway.web.repository import Repository
from dsd_client.gateway.web.status_page import StatusPage
from dsd_client.swarm.peers.swarm_listing import SwarmListing
from dsd_core.address import Address
from dsd_core.errors import NoPeers
from dsd_core.membership.departures import Departure
from dsd_core.membership.record import Capacity, MachineInfo, PlacementInfo, State
from dsd_core.network.http_server import listen
from dsd_core.network.identity import Identity
from dsd_core.network.joining.join_code import JoinCode
from dsd_core.network.joining.join_token import JoinToken
from dsd_core.release import RELEASE
from dsd_core.reporting.swarm_wait import SwarmWait
from dsd_core.sizes import GIB
from dsd_core.system.tasks import in_background
from dsd_core.waiting import Reason
from tests.conftest import eventually, time_limit
from tests.core.membership.conftest import HOLDING, record_of

SERVER = Address("server.example.org", 4100)
REPOSITORY = Repository("https://code.example.org/ann/dsd.git", "0123456789" * 4)
TOTALS = {"served_seconds": 45_000, "served_requests": 12, "computed_tokens": 1333, "sent_bytes": 20 << 20}
IDLE = {"running": 0, "waiting": 0, "tokens_per_second": 0.0}


def machine(name, first, end, model="Qwen/Qwen3-32B-GGUF:Q4_K_M", gpu="", num_layers=64, **changes):
    return record_of(
        Identity.ephemeral(),
        addresses=(Address("198.51.100.7", 4100),),
        relays=(Address("198.51.100.8", 5100),),
        holding=replace(HOLDING, model=model, span=range(first, end), num_layers=num_layers),
        machine=MachineInfo(name, gpu, 8 * GIB, **TOTALS),
        capacity=Capacity(750, 1000),
        placement=PlacementInfo(layer_bytes=GIB // 4, end_bytes=GIB // 2),
        **changes,
    )


def show(gateway, *records):
    gateway.wait(SwarmWait(Reason.LAYERS, "the node at 198.51.100.7:4100 has left", records=records))


def show_with_drafters(gateway, records, drafters, hidden_size=2048):
    """Give the gateway a default model of SmolLM2's family, whose client reports these nodes."""
    client = Mock(listing=AsyncMock(return_value=SwarmListing(records)), drafter_nodes=AsyncMock(return_value=drafters))
    shape = Mock(num_layers=30, hidden_size=hidden_size)
    client.target = SimpleNamespace(name="smol", shape=shape, tokenizer=Mock(get_vocab=lambda: {"<repo_name>": 3}))
    gateway.router.pool.default = Mock(client=client, in_use=nullcontext)


@asynccontextmanager
async def page_of(*records, find_repository=lambda: None, address=SERVER, entries=()):
    """Yield a gateway that waits for a swarm of these nodes, and the URL of its status page."""
    gateway = Gateway(None, GatewayConfig(api_key="secret-key"))
    show(gateway, *records)
    page = StatusPage(gateway, address, find_repository, entries)
    with listen("127.0.0.1", 0) as listener:
        url = f"http://127.0.0.1:{listener.getsockname()[1]}"
        async with in_background(page.serve([listener])):
            await eventually(lambda: b'"model": null' not in page.respond(b"GET /status.json HTTP/1.1\r\n\r\n"))
            yield gateway, url


async def test_the_json_has_the_model_the_gaps_the_load_and_the_command_but_nothing_private():
    records = machine("attic", 0, 40, "/home/ann/model.gguf"), machine("", 40, 50, "/home/ann/model.gguf", state=State.JOINING)
    async with page_of(*records) as (_, url), httpx.AsyncClient() as http:
        response = await http.get(f"{url}/status.json?fresh=1")
    status = response.json()
    assert (status["model"], status["is_ready"], status["missing_layers"]) == ("model.gguf", False, [[50, 64]])
    assert (status["coverage"], status["load"]) == ([1] * 40 + [0] * 24, IDLE | {"kv_cache_usage": 0.25})
    assert [(each["name"], each["state"]) for each in status["machines"]] == [("attic", "serving"), (None, "loading")]
    assert status["join_command"] == "dsd-node start --join server.example.org:4100"
    assert (status["chat_command"], [each["id"] for each in status["machines"]]) == (None, [each.peer[:6] for each in records])
    assert status["machines"][0].items() >= TOTALS.items()
    assert status["missing_memory_bytes"] == 4 * GIB
    assert [text for text in ("198.51", "secret-key", "/home", *(each.peer for each in records)) if text in response.text] == []


async def test_the_release_and_its_repository_are_shown_once_the_repositorys_host_has_answered(monkeypatch):
    monkeypatch.setattr(status_page, "REPOSITORY_RETRY_SECONDS", 0)
    monkeypatch.setattr(status_page, "REFRESH_SECONDS", 0.01)
    find = Mock(side_effect=[OSError("the network is down"), REPOSITORY])
    async with page_of(machine("", 0, 64), find_repository=find) as (_, url), httpx.AsyncClient() as http, time_limit(10):
        while not (status := (await http.get(f"{url}/status.json")).json())["repository"]:
            pass
    assert (status["release"], status["repository"], find.call_count) == (RELEASE, REPOSITORY.url, 2)
    assert status["install_commands"]["posix"][0] == f"git clone {REPOSITORY.url} dsd-{RELEASE}/"


async def test_drafters_are_listed_without_their_paths_and_cover_no_layer(monkeypatch):
    monkeypatch.setattr(status_page, "REFRESH_SECONDS", 0.01)
    records = (machine("attic", 0, 64),)
    async with page_of(*records) as (gateway, url), httpx.AsyncClient() as http, time_limit(10):
        show_with_drafters(gateway, records, [drafter := machine("shed", 0, 64, "/home/ann/small.gguf")])
        while not (status := (await http.get(f"{url}/status.json")).json())["drafters"]:
            pass
    hardware = {"id": drafter.peer[:6], "gpu": None, "memory_bytes": 8 * GIB}
    assert status["drafters"] == [{"name": "shed", "state": "serving", "model": "small.gguf", **hardware, **TOTALS}]
    assert (status["coverage"], status["drafter_command"]) == ([1] * 64, f"dsd-node start --role drafter --join {SERVER}")


async def test_no_drafter_is_invited_for_a_model_that_would_be_its_own_draft_model(monkeypatch):
    monkeypatch.setattr(status_page, "REFRESH_SECONDS", 0.01)
    records = (machine("attic", 0, 64),)
    async with page_of(*records) as (gateway, url), httpx.AsyncClient() as http, time_limit(10):
        show_with_drafters(gateway, records, [machine("shed", 0, 64)], hidden_size=576)
        while not (status := (await http.get(f"{url}/status.json")).json())["drafters"]:
            pass
    assert (status["drafter_command"], status["chat_command"]) == (None, f"dsd-client chat --join {SERVER}")


async def test_no_command_is_offered_while_the_node_that_it_names_is_down(monkeypatch):
    monkeypatch.setattr(status_page, "REFRESH_SECONDS", 0.01)
    monkeypatch.setattr(status_page, "ENTRY_SECONDS", 0.01)
    monkeypatch.setattr(status_page, "peer_id_at", handshake := AsyncMock(side_effect=NoPeers("nothing answers")))
    async with page_of(machine("", 0, 64), entries=[SERVER]) as (_, url), httpx.AsyncClient() as http, time_limit(10):
        while not (status := (await http.get(f"{url}/status.json")).json())["is_entry_down"]:
            pass
        assert [status[f"{name}_command"] for name in ("join", "drafter", "chat")] == [None] * 3
        handshake.side_effect = None
        while not (await http.get(f"{url}/status.json")).json()["join_command"]:
            pass


def test_the_entry_is_sought_at_the_published_address_and_on_loopback_but_at_no_volunteer():
    assert entry_addresses([TOKEN, "server.example.org", "127.0.0.1"]) == [Address("127.0.0.1", 4100), SERVER]
    assert entry_addresses(["127.0.0.1"]) == []


async def test_a_page_that_invites_nobody_does_not_ask_the_repositorys_host():
    find = Mock(return_value=REPOSITORY)
    async with page_of(machine("", 0, 64), find_repository=find, address=None) as (_, url), httpx.AsyncClient() as http:
        status = (await http.get(f"{url}/status.json")).json()
    assert (status["repository"], find.call_count) == (None, 0)


def test_a_swarm_without_machines_offers_no_address():
    status = public_status(SwarmListing(), IDLE, SERVER)
    assert (status["join_command"], status["chat_command"]) == (None, None)


async def test_no_other_route_is_on_that_port_even_with_the_key():
    paths = "/v1/models", "/v1/dsd/swarm", "/metrics", "/health", "/openapi.json", "/page/page.js", "/status.json/../metrics"
    async with page_of(machine("", 0, 64)) as (_, url), httpx.AsyncClient(headers={"x-api-key": "secret-key"}) as http:
        assert {(await http.get(url + path)).status_code for path in paths} == {404}
        assert (await http.post(f"{url}/v1/completions")).status_code == 400
        page, head = await http.get(url), await http.head(url)
    assert (page.status_code, head.content, head.headers["content-length"]) == (200, b"", str(len(page.content)))


async def test_a_visit_computes_nothing(monkeypatch):
    monkeypatch.setattr(status_page, "REFRESH_SECONDS", 3600)
    async with page_of(machine("", 0, 64)) as (gateway, url), httpx.AsyncClient() as http:
        show(gateway)
        monkeypatch.setattr(status_page, "public_status", None)
        assert (await http.get(f"{url}/status.json")).json()["is_ready"]


async def test_silent_endless_and_surplus_connections_are_ended(monkeypatch):
    monkeypatch.setattr(status_page, "MAX_VISITORS", 2)
    async with page_of(machine("", 0, 64)) as (_, url):
        connections = [await asyncio.open_connection("127.0.0.1", httpx.URL(url).port) for _ in range(3)]
        assert (await connections[2][0].read()).startswith(b"HTTP/1.1 503 ")
        connections[1][1].write(b"x" * (status_page.MAX_REQUEST_BYTES + 1))
        assert (await connections[1][0].read()).startswith(b"HTTP/1.1 400 ")
        monkeypatch.setattr(status_page, "VISIT_SECONDS", 0)
        connections.append(await asyncio.open_connection("127.0.0.1", httpx.URL(url).port))
        assert await connections[3][0].read() == b""
    for _, writer in connections:
        writer.close()


@pytest.mark.skipif(sys.platform == "darwin", reason="not applicable: macOS has only one loopback address")
async def test_one_host_cannot_hold_all_connections_but_a_local_proxy_can(monkeypatch):
    monkeypatch.setattr(status_page, "MAX_VISITORS_PER_HOST", 2)

    async def connect(host):
        connections.append(await asyncio.open_connection("127.0.0.1", httpx.URL(url).port, local_addr=(host, 0)))
        return connections[-1]

    async def status(connection):
        connection[1].write(b"GET /status.json HTTP/1.1\r\n\r\n")
        return (await connection[0].read())[9:12]

    connections = []
    async with page_of(machine("", 0, 64)) as (_, url):
        held = [await connect(host) for host in ("127.0.0.2", "127.0.0.2", "127.0.0.1", "127.0.0.1")]
        assert (await (await connect("127.0.0.2"))[0].read()).startswith(b"HTTP/1.1 503 ")
        assert [await status(await connect(host)) for host in ("127.0.0.3", "127.0.0.1")] == [b"200", b"200"]
        assert await status(held[0]) == b"200"
        assert await status(await connect("127.0.0.2")) == b"200"
    for _, writer in connections:
        writer.close()


def test_any_request_gets_one_of_the_rendered_responses():
    page, chance = StatusPage(Gateway(None, GatewayConfig()), None), random.Random(0)
    known = [page.respond(b"GET %s HTTP/1.1\r\n\r\n" % path) for path in (b"/", b"/status.json", b"/other", b"")]
    parts = b"GET ", b"HEAD ", b"/", b"status.json", b"?", b" HTTP/1.1\r\n", b"\r\n", b"..", b"\0\xff", b" "
    for _ in range(3000):
        response = page.respond(b"".join(chance.choices(parts, k=chance.randrange(7))) + b"\r\n\r\n")
        assert any(each.startswith(response) for each in known)


TOKEN = JoinToken(((Address("198.51.100.7", 4100), Identity.ephemeral().peer_id),)).encode()


@pytest.mark.parametrize(
    ("join", "published"),
    [
        (["127.0.0.1", "server.example.org"], SERVER),
        ([TOKEN, "server.example.org"], SERVER),
        ([TOKEN], None),
        ([f"{JoinCode.generate().encode()}@server.example.org"], None),
        ([], None),
        (["127.0.0.1"], None),
    ],
    ids=["typed", "beside-token", "token", "private", "saved", "loopback"],
)
def test_only_a_typed_address_of_a_public_swarm_is_published(join, published):
    assert published_address(join) == published


def test_a_private_swarm_shows_no_host_names():
    status = public_status(SwarmListing((machine("anns-laptop", 0, 64, swarm=b"s" * 32),)), IDLE, None)
    assert ("anns-laptop" in json.dumps(status), status["join_command"]) == (False, None)


def test_a_departed_machine_or_one_that_misstates_the_model_covers_nothing():
    gone, liar = machine("", 40, 64), machine("", 0, 60_000, num_layers=60_000)
    listing = SwarmListing((machine("", 0, 40), machine("", 0, 40), gone, liar), departed=(Departure(gone, 0.0),))
    status = public_status(listing, IDLE, SERVER)
    assert (status["is_ready"], status["coverage"]) == (False, [2] * 40 + [0] * 24)


def test_a_large_swarm_lists_its_further_machines_only_by_id():
    status = public_status(SwarmListing(tuple(machine("", 0, 64) for _ in range(100))), IDLE, SERVER)
    assert (status["machine_count"], len(status["machines"]), status["coverage"][0]) == (100, MAX_LISTED_MACHINES, 100)
    assert len({*status["more_machines"], *(each["id"] for each in status["machines"])}) == 100
