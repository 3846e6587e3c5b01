"""Nodes link their workers through `LinkWorkers`. The workers' halves run in this process."""

import asyncio
import socket
import time
from contextlib import AsyncExitStack
from types import SimpleNamespace

import grpc.aio
import pytest
import pytest_asyncio

from dsd_core.address import Address, link_port
from dsd_core.errors import NoPeers, Refused
from dsd_core.network.banned_peers import BannedPeers
from dsd_core.network.links.paths import PunchedAddress, RelayAddress
from dsd_core.network.links.scopes import is_on_lan
from dsd_core.network.relaying.origins import ConnectionOrigin
from dsd_core.network.rpc.shared_channels import SharedChannels
from dsd_core.network.tls.link_keys import new_link_key
from dsd_core.network.transport import Secure
from dsd_core.wire.v1 import stage_pb2, stage_pb2_grpc
from dsd_engine.llama_cpp.worker.link import control, handshake
from dsd_node.limits.quotas import Limits, Quotas
from dsd_node.rpc.interceptor import Admission
from dsd_node.rpc.stage import StageService
from dsd_node.stage import worker_links
from dsd_node.stage.worker_links import WorkerLinks
from tests.conftest import eventually
from tests.engine.llama_cpp.link.linked import Worker

SECRET = bytes(range(32))


class Service(stage_pb2_grpc.StageServiceServicer):
    LinkWorkers = StageService.LinkWorkers


@pytest_asyncio.fixture(loop_scope="session")
async def start(monkeypatch):
    """Starts nodes of one private swarm, whose ids are in `start.members`."""
    monkeypatch.setattr(control, "CHECK_SECONDS", 0.01)
    monkeypatch.setattr(worker_links, "CHECK_SECONDS", 0.01)

    async def start(*, lacks_call=False):
        transport, worker, service = Secure.from_data_dir(None, SECRET), Worker(), Service()
        cleanup.callback(worker.hang_up)
        server = grpc.aio.server(interceptors=[Admission(transport, Quotas(Limits(1 << 20)), BannedPeers(None))])
        if not lacks_call:
            stage_pb2_grpc.add_StageServiceServicer_to_server(service, server)
        address = Address("127.0.0.1", transport.listen(server, Address("127.0.0.1", 0)))
        await server.start()
        cleanup.push_async_callback(server.stop, None)
        channels = SharedChannels(transport)
        cleanup.push_async_callback(channels.close)
        links = WorkerLinks(worker.handle, channels, transport)
        links.enable(address.port, start.members.__contains__)
        cleanup.push_async_callback(links.close)
        service._transport, service.worker_links = transport, links
        start.members.add(transport.peer_id)
        return SimpleNamespace(links=links, worker=worker, id=transport.peer_id, paths=(address,))

    start.members = set()
    async with AsyncExitStack() as cleanup:
        yield start


def want(node, other):
    node.links.want(other.paths, other.id)


async def settled(*nodes):
    await eventually(lambda: not any(node.links._tasks for node in nodes))


def are_linked(one, other):
    """Return whether the numbers that the two nodes give name the two ends of one link."""
    here, there = one.links.link_to(other.id), other.links.link_to(one.id)
    if here is None or there is None or not one.worker.links.send(here, b"tokens"):
        return False
    return other.worker.links.receive(there, 1, time.monotonic() + 30) == b"tokens"


async def test_one_nodes_wish_links_both_ways_and_nothing_waits_for_it(start):
    one, other = await start(), await start()
    want(one, other)
    assert one.links.link_to(other.id) is None
    await settled(one, other)
    assert are_linked(one, other)
    assert are_linked(other, one)
    want(other, one)
    assert not other.links._tasks


@pytest.mark.parametrize("head_start", [0, 0.001, 0.004, 0.016])
@pytest.mark.parametrize("lower_first", [False, True])
async def test_wishes_from_both_sides_end_in_one_link(start, head_start, lower_first, monkeypatch):
    monkeypatch.setattr(handshake, "LISTEN_SECONDS", 1.0)  # A call that comes too late leaves a listener.
    one, other = sorted([await start(), await start()], key=lambda node: node.id, reverse=not lower_first)
    want(one, other)
    await asyncio.sleep(head_start)
    want(other, one)
    await settled(one, other)
    assert are_linked(one, other)
    assert [len(node.worker.links._links) for node in (one, other)] == [1, 1]


async def test_a_call_that_arrives_after_the_other_has_linked_leaves_one_link_and_no_listener(start, monkeypatch):
    one, other = await start(), await start()
    answer, has_called, is_linked = one.links.answer, asyncio.Event(), asyncio.Event()

    async def late_answer(*arguments):
        has_called.set()
        await is_linked.wait()
        return await answer(*arguments)

    monkeypatch.setattr(one.links, "answer", late_answer)
    monkeypatch.setattr(handshake, "LISTEN_SECONDS", 600.0)
    monkeypatch.setattr(other.links, "_own_id", "z" * 52)  # Its own call must not go first.
    want(other, one)
    await has_called.wait()
    want(one, other)
    await eventually(lambda: one.links.link_to(other.id))
    is_linked.set()
    await settled(one, other)
    assert are_linked(one, other)
    await eventually(lambda: [len(node.worker.links._links) for node in (one, other)] == [1, 1])


async def test_a_new_request_keeps_a_working_link_and_calls_nobody(start):
    one, other = await start(), await start()
    one.links.review(other.paths, other.id)
    await settled(one, other)
    link = one.links.link_to(other.id)
    one.links.review(other.paths, other.id)
    assert not one.links._tasks
    assert other.worker.links.receive(other.links.link_to(one.id), 1, time.monotonic() + 30) == b""
    assert one.links.link_to(other.id) == link


async def test_a_stage_reports_its_links_and_their_failures_only_in_a_private_swarm(start):
    one, other, refusing = await start(), await start(), await start(lacks_call=True)
    want(one, other)
    want(one, refusing)
    await settled(one, other)
    linked, failed = one.links.report().links
    assert (linked.is_up, linked.failure, failed.is_up, "does not speak" in failed.failure) == (True, "", False, True)
    start.members.clear()
    assert one.links.report() == stage_pb2.LateInputsReport(is_public=True)


async def test_three_stages_form_a_ring(start):
    nodes = [await start() for _ in range(3)]
    hops = list(zip(nodes, nodes[1:] + nodes[:1], strict=True))
    for hop in hops:
        want(*hop)
    await settled(*nodes)
    assert all(are_linked(*hop) for hop in hops)


@pytest.mark.parametrize("cause", ["reported", "restarted"])
async def test_a_lost_link_ends_at_both_nodes_and_is_made_again(start, cause):
    one, other = await start(), await start()
    want(one, other)
    await settled(one, other)
    lost = one.links.link_to(other.id)
    if cause == "reported":
        one.links.report_broken(other.id, lost)
    else:
        other.worker.hang_up()
        handle, other.worker = other.worker.handle, Worker()
        handle.worker, other.worker.handle = other.worker, handle
    await eventually(lambda: one.links.link_to(other.id) is None and other.links.link_to(one.id) is None)
    want(one, other)
    await settled(one, other)
    one.links.report_broken(other.id, lost)
    assert are_linked(one, other)
    other.worker.hang_up()


@pytest.mark.parametrize("revoked", [0, 1], ids=["caller", "callee"])
async def test_a_revoked_member_loses_its_link_and_gets_no_other(start, revoked):
    nodes = [await start(), await start()]
    want(*nodes)
    await settled(*nodes)
    outcast, member = nodes[revoked], nodes[1 - revoked]
    start.members.remove(outcast.id)
    await eventually(lambda: not outcast.worker.links._links and not member.worker.links._links)
    await eventually(lambda: outcast.links.link_to(member.id) is None)  # Its worker's thread reports the loss.
    want(outcast, member)
    want(member, outcast)
    await settled(*nodes)
    assert (outcast.links.link_to(member.id), member.links.link_to(outcast.id)) == (None, None)


async def test_a_peer_that_refuses_is_named_and_asked_again_only_for_the_next_request(start, monkeypatch):
    monkeypatch.setattr(worker_links, "MIN_RETRY_SECONDS", 60.0)
    one, refusing = await start(), await start(lacks_call=True)
    want(one, refusing)
    await settled(one)
    assert "the node at 127.0.0.1 does not speak this protocol" in one.links.problem
    want(one, refusing)
    assert not one.links._tasks
    one.links.review(refusing.paths, refusing.id)
    assert one.links._tasks


@pytest.mark.faults("sessions")
async def test_a_port_that_is_closed_on_one_machine_only_is_reported_until_the_other_direction_links(start, monkeypatch):
    monkeypatch.setattr(handshake, "LISTEN_SECONDS", 1.0)
    one, closed = await start(), await start()

    async def blocked(link, address, keys):
        raise NoPeers("nothing answers", "open the port")

    monkeypatch.setattr(one.worker.handle, "connect", blocked)
    want(one, closed)
    await eventually(lambda: "open the port" in one.links.problem)
    want(closed, one)
    await settled(one, closed)
    assert are_linked(one, closed)
    assert one.links.problem == ""


@pytest.mark.parametrize(
    ("origin", "host"),
    [
        (ConnectionOrigin("192.168.1.2", relay="192.168.1.9"), "127.0.0.1"),
        (ConnectionOrigin("203.0.113.7"), "127.0.0.1"),
        *((ConnectionOrigin("127.0.0.1"), host) for host in ("0.0.0.0", "::", "", "localhost", "203.0.113.7")),
    ],
)
async def test_a_worker_listens_only_on_a_lan_and_for_a_caller_there(start, origin, host):
    one, other = await start(), await start()
    request = stage_pb2.LinkWorkersRequest(certificate=new_link_key().certificate, host=host)
    with pytest.raises(Refused, match="only on a LAN"):
        await one.links.answer(request, other.id, origin)
    assert one.worker.handle._control is None


async def test_a_container_listens_on_its_own_address_instead_of_the_one_that_was_dialled(start):
    one, other = await start(), await start()
    request = stage_pb2.LinkWorkersRequest(certificate=new_link_key().certificate, host="10.254.253.252")
    reply = await one.links.answer(request, other.id, ConnectionOrigin("127.0.0.1"))
    socket.create_connection(("127.0.0.1", reply.port)).close()


@pytest.mark.parametrize("path", [RelayAddress("10.0.0.1", 1), PunchedAddress("127.0.0.1", 1), Address("203.0.113.7", 1)])
async def test_no_link_is_asked_for_through_a_relay_a_hole_or_the_internet(path):
    with pytest.raises(Refused, match="no direct path on a LAN"):
        await worker_links._lan_host(path)


def test_lan_addresses_exclude_wildcards_tailscale_and_the_internet():
    assert all(map(is_on_lan, ["127.0.0.1", "::1", "192.168.1.2", "10.0.0.1", "169.254.3.4", "fd00::1"]))
    assert not any(map(is_on_lan, ["0.0.0.0", "::", "100.64.0.1", "fd7a:115c:a1e0::1", "8.8.8.8", "fe80::1%eth0", "pc.local"]))


def test_the_links_port_follows_the_nodes():
    assert [link_port(port) for port in (4100, 0, 65530)] == [4110, 0, 0]
