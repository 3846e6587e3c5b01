"""Without API keys, the accounts of a machine are separate callers."""

import asyncio
import json
import os
import socket
import sys
from contextlib import asynccontextmanager, closing
from http.client import HTTPConnection

import httpx
import pytest

from dsd_client.client import Client
from dsd_client.gateway.http import owner
from dsd_core.network.http_server import listening
from dsd_core.network.peer_account import Connection, peer_account
from tests.client.gateway.conftest import OWNER_KEY, served
from tests.conftest import swarm_of

on_linux = pytest.mark.skipif(sys.platform != "linux", reason="only Linux tells a connection's account")
as_root = pytest.mark.skipif(sys.platform != "linux" or os.geteuid() != 0, reason="only root opens others' sockets")
BODY = {"prompt": "My diary. " * 20, "max_tokens": 1}


@on_linux
def test_a_connection_has_an_account_only_while_its_peer_is_open():
    with listening("localhost", 0) as listeners:
        for listener in listeners:
            with socket.create_connection(listener.getsockname()[:2]) as peer, listener.accept()[0] as accepted:
                connection = Connection(accepted.getsockname()[:2], accepted.getpeername()[:2])
                assert peer_account(connection) == os.geteuid()
                assert peer_account(Connection(connection.local, connection.local)) is None, "a listener is no peer"
                peer.close()
                assert peer_account(connection) is None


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
        Client(swarm.addresses, str(target), "none") as client,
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
async def test_where_connections_tell_no_account_the_owners_key_selects_the_owners_cache(target, monkeypatch):
    monkeypatch.setattr(owner, "peer_account", lambda connection: None)
    async with caching_gateway(target) as url:
        assert not await is_hit(url, headers={"X-DSD-Owner-Key": OWNER_KEY})
        assert not await is_hit(url, headers={"X-DSD-Owner-Key": "wrong", "Authorization": "Bearer none"})
        assert await is_hit(url, headers={"Authorization": f"Bearer {OWNER_KEY}"})
