"""Without API keys, the accounts of a machine are separate callers."""

import asyncio
import getpass
import json
import os
import socket
import subprocess
import sys
from contextlib import asynccontextmanager, closing
from http.client import HTTPConnection

import httpx
import pytest

from dsd_client.gateway.auth import accounts
from dsd_core.network.http_server import listening
from dsd_core.network.peer_account import Account, SocketEnds, account_by_own_processes, account_by_socket_table, peer_account
from tests.client.gateway.conftest import OWNER_KEY, served
from tests.conftest import swarm_of
from tests.swarm_client import swarm_client

on_linux = pytest.mark.skipif(sys.platform != "linux", reason="only Linux tells a socket's owner")
as_root = pytest.mark.skipif(sys.platform != "linux" or os.geteuid() != 0, reason="only root opens others' sockets")
BODY = {"prompt": "My diary. " * 20, "max_tokens": 1}


@on_linux
def test_a_connection_has_an_account_only_while_its_peer_is_open():
    with listening("localhost", 0) as listeners:
        for listener in listeners:
            with socket.create_connection(listener.getsockname()[:2]) as peer, listener.accept()[0] as accepted:
                connection = SocketEnds(accepted.getsockname()[:2], accepted.getpeername()[:2])
                assert peer_account(connection) == Account(str(os.geteuid()), getpass.getuser(), is_own=True)
                assert peer_account(SocketEnds(connection.local, connection.local)) is None, "a listener is no peer"
                peer.close()
                assert peer_account(connection) is None


@pytest.mark.parametrize("lookup", [account_by_socket_table, account_by_own_processes], ids=["Windows", "macOS"])
@pytest.mark.parametrize("host", ["127.0.0.1", "::ffff:127.0.0.1"])
@pytest.mark.faults("sessions")
def test_psutil_recognises_the_owners_process_while_its_connection_is_open(lookup, host):
    with listening("localhost", 0) as listeners:
        if ":" in host and len(listeners) == 1:
            pytest.skip("this machine has no IPv6")
        dial = f"import socket; kept = socket.create_connection(({host!r}, {listeners[0].getsockname()[1]})); input()"
        with subprocess.Popen([sys.executable, "-c", dial], stdin=subprocess.PIPE) as app, listeners[0].accept()[0] as accepted:
            connection = SocketEnds(accepted.getsockname(), accepted.getpeername())
            assert lookup(connection).is_own
            app.communicate(b"\n")
            assert lookup(connection) is None


@as_root
@pytest.mark.faults("sessions")
def test_the_accounts_that_a_sandbox_does_not_map_are_unknown():
    program = """if True:
        import ctypes, os, socket, sys
        from dsd_core.network.peer_account import SocketEnds, peer_account
        server = socket.create_server(("127.0.0.1", 0))
        own, other = (socket.create_connection(server.getsockname()) for _ in range(2))
        os.fchown(other.fileno(), 20001, -1)
        if ctypes.CDLL(None).unshare(0x10000000):
            sys.exit(77)
        with open("/proc/self/uid_map", "w") as file:
            file.write("0 0 1")
        own, other = (peer_account(SocketEnds(server.getsockname(), each.getsockname())) for each in (own, other))
        assert (own.is_own, other) == (True, None)
    """
    if (code := subprocess.run([sys.executable, "-c", program], timeout=60).returncode) == 77:
        pytest.skip("this system gives no user namespace")
    assert code == 0


def cached_tokens(url, uid=None, headers=()):
    """Send BODY through a socket of the account `uid`."""
    with closing(HTTPConnection("127.0.0.1", httpx.URL(url).port, timeout=60)) as http:
        http.connect()
        if uid is not None:
            os.fchown(http.sock.fileno(), uid, -1)
        http.request("POST", "/v1/completions", json.dumps(BODY), {"Content-Type": "application/json", **dict(headers)})
        return json.load(http.getresponse())["usage"]["prompt_tokens_details"]["cached_tokens"]


async def is_hit(url, uid=None, headers=()):
    return await asyncio.to_thread(cached_tokens, url, uid, headers) > 0


@asynccontextmanager
async def caching_gateway(target):
    async with (
        swarm_of(target, keep_seconds=600.0) as swarm,
        swarm_client(swarm.addresses, str(target), "none") as client,
        served(client) as gateway,
    ):
        yield gateway.url


@as_root
@pytest.mark.faults("sessions")
async def test_each_account_has_a_prefix_cache_of_its_own(target):
    async with caching_gateway(target) as url:
        assert [await is_hit(url, uid) for uid in (None, None, 1001, 1001, 1002)] == [False, True, False, True, False]
        assert await is_hit(url, 1003, {"X-DSD-Owner-Key": OWNER_KEY})
        with socket.create_connection(("127.0.0.1", httpx.URL(url).port)) as owners:
            assert not await is_hit(url, 1004, {"X-Forwarded-For": f"127.0.0.1:{owners.getsockname()[1]}"})


@pytest.mark.faults("sessions")
async def test_an_unknown_caller_has_a_prefix_cache_only_on_its_connection_unless_it_has_the_owners_key(target, monkeypatch):
    monkeypatch.setattr(accounts, "peer_account", lambda connection: None)
    async with caching_gateway(target) as url, httpx.AsyncClient(base_url=url) as http:
        assert not await is_hit(url, headers={"X-DSD-Owner-Key": OWNER_KEY})
        for _ in range(2):
            assert not await is_hit(url, headers={"X-DSD-Owner-Key": "wrong", "Authorization": "Bearer none"})
        assert await is_hit(url, headers={"Authorization": f"Bearer {OWNER_KEY}"})
        usages = [(await http.post("/v1/completions", json=BODY)).json()["usage"] for _ in range(2)]
        assert [usage["prompt_tokens_details"]["cached_tokens"] > 0 for usage in usages] == [False, True]


@pytest.mark.faults("sessions")
async def test_a_request_that_the_owners_proxy_forwards_does_not_get_the_owners_cache(target):
    async with caching_gateway(target) as url:
        forwarded = {"X-Forwarded-For": "192.0.2.1"}
        assert [await is_hit(url, headers=each) for each in ({}, {}, forwarded, forwarded)] == [False, True, False, False]


@pytest.mark.parametrize(
    ("account", "key", "status"),
    [
        (Account("33", "www-data", is_own=False), "none", 403),
        (Account("33", "www-data", is_own=False), OWNER_KEY, 200),
        (Account("33", "www-data", is_own=True), "none", 200),
        (Account("0", "root", is_own=False), "none", 200),
        (Account("1001", "", is_own=False), "none", 200),
        (None, "none", 200),
    ],
    ids=["a proxy", "a web app with the owner's key", "the gateway's own", "root", "a container's user", "unknown"],
)
async def test_only_the_account_of_a_proxy_is_refused(served_gateway, monkeypatch, account, key, status):
    monkeypatch.setattr(accounts, "peer_account", lambda connection: account)
    async with httpx.AsyncClient(base_url=served_gateway.url, headers={"Authorization": f"Bearer {key}"}) as http:
        assert (await http.get("/metrics")).status_code == status


@pytest.mark.faults("sessions")
async def test_an_unknown_caller_reaches_a_stored_response_by_its_drawn_ids_and_by_no_other(served_gateway, monkeypatch):
    monkeypatch.setattr(accounts, "peer_account", lambda connection: None)

    async def respond(**body):
        async with httpx.AsyncClient(base_url=served_gateway.url, timeout=60) as http:
            return await http.post("/v1/responses", json={"input": "hello", "max_output_tokens": 16, **body})

    first = (await respond(input=[{"type": "message", "id": "msg_1", "role": "user", "content": "my diary"}])).json()
    assert (await respond(previous_response_id=first["id"])).status_code == 200
    for item, is_found in ((first["output"][0]["id"], True), ("msg_1", False)):
        response = await respond(input=[{"type": "item_reference", "id": item}, {"role": "user", "content": "again"}])
        assert response.is_success == is_found
