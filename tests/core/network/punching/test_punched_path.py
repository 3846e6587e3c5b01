"""A punched path notices that it has gone silent."""

import asyncio
import socket
from types import SimpleNamespace

import pytest

from dsd_core.address import Address
from dsd_core.errors import OutOfCapacity
from dsd_core.network.punching import history, punched_path, puncher
from dsd_core.network.punching.introduction import Greeting


@pytest.mark.parametrize("failure", [puncher.NoHole("a SYN was lost"), OutOfCapacity("the relay is busy")], ids=str)
async def test_a_silent_tunnel_closes_although_the_first_heartbeat_punch_failed(monkeypatch, failure):
    monkeypatch.setattr(puncher, "HEARTBEAT_SECONDS", 0.01)
    monkeypatch.setattr(history, "FIRST_RETRY_SECONDS", 0.05)
    monkeypatch.setattr(punched_path, "SILENT_SECONDS", 0.05)
    monkeypatch.setattr(punched_path, "REPUNCH_SECONDS", 0.02)
    greetings = []

    async def call(relay, peer, greeting):
        greetings.append(greeting)
        if len(greetings) == 2:
            raise failure
        direct = socket.create_connection(silent.getsockname())
        direct.setblocking(False)
        return direct

    with socket.create_server(("127.0.0.1", 0)) as silent:
        stand_in = SimpleNamespace(history=history.PunchHistory(), call=call)
        path = punched_path.PunchedPath(stand_in, "peer", [Address(*silent.getsockname())])
        reader, writer = await asyncio.open_connection(path.address.host, path.address.port)
        try:
            assert await asyncio.wait_for(reader.read(), 10) == b""
        finally:
            writer.close()
            await path.close()
    assert greetings == [Greeting.TUNNEL, Greeting.HEARTBEAT, Greeting.HEARTBEAT]
