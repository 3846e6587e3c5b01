"""Access to a listening worker, and the time for which it listens."""

import asyncio
import socket
from contextlib import ExitStack, closing
from dataclasses import replace

import pytest

from dsd_core.errors import NoPeers, PeerLost, ProtocolError, TimedOut
from dsd_engine.llama_cpp.ipc.process import WorkerProcess
from dsd_engine.llama_cpp.link.handle import LinkHandle
from dsd_engine.llama_cpp.worker.link import handshake
from tests.conftest import eventually
from tests.engine.llama_cpp.link.linked import LOOPBACK, key_pair, link, two_workers


@pytest.fixture
async def handles(monkeypatch):
    monkeypatch.setattr(handshake, "LISTEN_SECONDS", 60.0)
    async with two_workers(linked=False) as (one, other):
        yield one.handle, other.handle


def is_open(address):
    with socket.socket() as probe:
        return probe.connect_ex((address.host, address.port)) == 0


async def listening(handle, keys):
    return replace(LOOPBACK, port=await handle.listen(1, LOOPBACK, keys))


async def test_other_callers_neither_link_nor_prevent_the_link_and_the_listener_then_closes(handles):
    (server, client), (own, right), (_, wrong) = handles, key_pair(), key_pair()
    address = await listening(server, own)
    with ExitStack() as strangers:
        for content in [b"GET /\r\n\r\n", b"\x16\x03\x01\x02\x00half a hello", *[b""] * (handshake.MAX_HANDSHAKES + 2)]:
            strangers.enter_context(socket.create_connection((address.host, address.port))).sendall(content)
        with pytest.raises(ProtocolError, match="is not that node's worker"):
            await client.connect(1, address, replace(wrong, peer=right.peer))
        assert not server.is_up(1)
        await client.connect(2, address, right)
        await server.accept(1)
    assert (server.is_up(1), client.is_up(1), client.is_up(2)) == (True, False, True)
    assert not is_open(address)


async def test_a_caller_refuses_a_listener_with_another_key(handles):
    (server, client), (own, right), (_, wrong) = handles, key_pair(), key_pair()
    address = await listening(server, own)
    with pytest.raises(ProtocolError, match="is not that node's worker"):
        await client.connect(1, address, replace(right, peer=wrong.peer))
    assert not server.is_up(1)


@pytest.mark.parametrize("certificate", ["no PEM", "naïve", "-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----\n"])
async def test_a_malformed_certificate_is_refused(handles, certificate):
    with pytest.raises(ProtocolError, match="certificate is malformed"):
        await listening(handles[0], replace(key_pair()[0], peer=certificate))


async def test_a_listener_closes_at_its_deadline_and_the_caller_names_the_port(handles, monkeypatch):
    monkeypatch.setattr(handshake, "LISTEN_SECONDS", 0.1)
    (server, client), (own, right) = handles, key_pair()
    address = await listening(server, own)
    with pytest.raises((TimedOut, PeerLost)):  # The second if it has closed before this call.
        await server.accept(1)
    with pytest.raises(NoPeers, match=f"allow TCP port {address.port} in that machine's firewall"):
        await client.connect(1, address, right)


async def test_a_dropped_listener_closes(handles):
    address = await listening(handles[0], key_pair()[0])
    handles[0].drop(1)
    await eventually(lambda: not is_open(address))


async def test_a_port_that_is_taken_gives_way_to_any_other(handles):
    with socket.create_server((LOOPBACK.host, 0)) as taken:
        address = replace(LOOPBACK, port=taken.getsockname()[1])
        assert await handles[0].listen(1, address, key_pair()[0]) not in (0, address.port)


@pytest.mark.faults("gguf")
async def test_a_worker_process_links_while_its_pipe_is_busy_and_its_successor_links_again(handles):
    handle, other = LinkHandle(), handles[0]
    for number in (1, 2):
        with closing(await asyncio.to_thread(WorkerProcess.start)) as handle.worker:
            await handle.prepare()
            with handle.worker._lock:
                await link(handle, other, number)
            assert handle.is_up(number)
        await eventually(lambda number=number: not handle.is_up(number) and not other.is_up(number))
