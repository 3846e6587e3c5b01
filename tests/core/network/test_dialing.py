"""Connections to host names."""

import asyncio
import gc
import socket
from contextlib import suppress

import pytest

from dsd_core.address import Address
from dsd_core.errors import DsdError
from dsd_core.network.dialing import dial
from dsd_core.network.tls.certificates import peer_id_at

NO_NAME = "no name"
"""The C library refuses a name with a space without asking a server."""


@pytest.mark.parametrize("accepting", ["::1", "127.0.0.1", None])
async def test_each_ip_address_of_a_name_is_tried_until_one_accepts(monkeypatch, accepting):
    async def look_up(host, port, **_):
        return [(None, None, 0, "", ("::1", port, 0, 0)), (None, None, 0, "", ("127.0.0.1", port))]

    async def connect(ip, port):
        if ip != accepting:
            raise ConnectionRefusedError
        return ip, port

    monkeypatch.setattr(asyncio.get_running_loop(), "getaddrinfo", look_up)
    if accepting:
        assert await dial(Address("localhost", 4100), connect) == (accepting, 4100)
    else:
        with pytest.raises(ConnectionRefusedError):
            await dial(Address("localhost", 4100), connect)


def test_a_lookup_that_fails_after_the_deadline_logs_nothing():
    uvloop = pytest.importorskip("uvloop")
    logged = []

    async def give_up_at_once():
        loop = asyncio.get_running_loop()
        loop.set_exception_handler(lambda _, context: logged.append(context["message"]))
        for _ in range(20):
            with suppress(DsdError):
                await peer_id_at(Address(NO_NAME, 4100), timeout_seconds=0)
        with pytest.raises(socket.gaierror):  # It ends after the earlier lookups.
            await loop.getaddrinfo(NO_NAME, 4100)
        gc.collect()

    with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
        runner.run(give_up_at_once())
    assert logged == []
