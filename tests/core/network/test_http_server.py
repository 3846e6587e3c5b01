"""The HTTP server of the gateway and metrics: keep-alive, IPv4 and IPv6, and upgrade requests."""

import asyncio
import socket
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, closing
from typing import Any

import httpx
import pytest

from dsd_core.errors import AddressInUse
from dsd_core.network import http_server
from dsd_core.network.http_server import HttpServer, listen, listening

NGINX, GO, LARGEST_CLOUD = 60, 90, 600
"""Seconds for which they keep a connection that nobody uses, unless told otherwise."""


async def echo(scope: Any, receive: Any, send: Any) -> None:
    """Answer with the request's method and body."""
    body = (await receive())["body"]
    await send({"type": "http.response.start", "status": 200, "headers": []})
    await send({"type": "http.response.body", "body": scope["method"].encode() + b" " + body})


@asynccontextmanager
async def serving(host: str) -> AsyncIterator[int]:
    """At the port that it yields."""
    with listening(host, 0) as listeners:
        server = HttpServer(echo, grace_seconds=1)
        task = asyncio.create_task(server.serve(listeners))
        yield listeners[0].getsockname()[1]
        server.should_exit = True
        await task


def test_the_keep_alive_timeout_exceeds_that_of_common_clients_and_proxies() -> None:
    kept = HttpServer(echo, grace_seconds=1).config.timeout_keep_alive
    assert kept > max(NGINX, GO, LARGEST_CLOUD, httpx.Limits().keepalive_expiry or 0)


@pytest.mark.parametrize("host", ["127.0.0.1", "localhost"])
async def test_accepted_connections_send_small_writes_at_once(host: str) -> None:
    """Otherwise a body waits for the delayed acknowledgement of its header, which takes 40 ms on a reused connection."""
    accepted: asyncio.Queue[asyncio.StreamWriter] = asyncio.Queue()
    with listening(host, 0) as listeners:
        for listener in listeners:
            async with await asyncio.start_server(lambda _, writer: accepted.put_nowait(writer), sock=listener):
                with socket.create_connection(listener.getsockname()[:2]), closing(await accepted.get()) as writer:
                    assert writer.get_extra_info("socket").getsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY)


async def test_localhost_listens_on_ipv4_and_ipv6() -> None:
    async with serving("localhost") as port, httpx.AsyncClient() as http:
        for address in ("127.0.0.1", "[::1]") if socket.has_ipv6 else ("127.0.0.1",):
            assert (await http.post(f"http://{address}:{port}", content=b"hi")).text == "POST hi"


def test_localhost_listens_on_ipv4_only_without_ipv6(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(http_server, "_has_ipv6", lambda: False)
    with listening("localhost", 0) as listeners:
        assert [listener.family for listener in listeners] == [socket.AF_INET]


def test_localhost_fails_if_the_port_is_in_use_on_ipv6() -> None:
    with listen("::1", 0) as taken, pytest.raises(AddressInUse), listening("localhost", taken.getsockname()[1]):
        pass


async def test_an_http_2_upgrade_request_is_answered_over_http_1(caplog: pytest.LogCaptureFixture) -> None:
    """Java's client asks to upgrade in its first request, even one with a body."""
    offer = {"Connection": "Upgrade, HTTP2-Settings", "Upgrade": "h2c", "HTTP2-Settings": "AAEAAEAAAAIAAAABAAMAAABk"}
    async with serving("127.0.0.1") as port, httpx.AsyncClient() as http:
        assert (await http.post(f"http://127.0.0.1:{port}", content=b"hi", headers=offer)).text == "POST hi"
    assert not caplog.messages
