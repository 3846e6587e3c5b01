"""Multicast DNS, on the loopback interface alone."""

import asyncio
import logging
import socket
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager

import pytest
from zeroconf import DNSOutgoing, DNSPointer
from zeroconf.const import _CLASS_IN, _FLAGS_AA, _FLAGS_QR_RESPONSE, _TYPE_PTR

from dsd_core.address import Address
from dsd_core.membership.ids import PeerId
from dsd_core.network.identity import Identity
from dsd_core.network.transport import Secure
from dsd_node.membership.lan import SERVICE, addresses_of_this_machine, lan
from dsd_node.membership.swarm_membership import SwarmMembership, find_seeds
from tests.conftest import eventually

LOOPBACK = ["127.0.0.1"]
SECONDS = 20.0


async def test_nodes_of_one_swarm_find_each_other() -> None:
    peers = [Identity.ephemeral().peer_id for _ in range(3)]
    swarms = [b"ours", b"ours", b"theirs"]
    met: dict[PeerId, dict[PeerId, tuple[Address, ...]]] = {peer: {} for peer in peers}
    async with AsyncExitStack() as stack:
        for index, (peer, swarm) in enumerate(zip(peers, swarms, strict=True)):
            here = Address("127.0.0.1", 4100 + index)
            await stack.enter_async_context(lan(peer, swarm, here, met[peer].__setitem__, LOOPBACK))
        await eventually(lambda: len(met[peers[0]]) == len(met[peers[1]]) == 1, SECONDS)
    assert met == {
        peers[0]: {peers[1]: (Address("127.0.0.1", 4101),)},
        peers[1]: {peers[0]: (Address("127.0.0.1", 4100),)},
        peers[2]: {},
    }


async def test_a_name_that_is_none_ends_no_search(caplog: pytest.LogCaptureFixture) -> None:
    """Anybody on the LAN may announce anything."""
    ours, other = (Identity.ephemeral().peer_id for _ in range(2))
    met: dict[PeerId, tuple[Address, ...]] = {}
    async with lan(ours, b"", Address("127.0.0.1", 4100), met.__setitem__, LOOPBACK):
        rubbish = DNSOutgoing(_FLAGS_QR_RESPONSE | _FLAGS_AA)
        rubbish.add_answer_at_time(DNSPointer(SERVICE, _TYPE_PTR, _CLASS_IN, 4500, "x\x01." + SERVICE), 0)
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as anybody:
            anybody.setsockopt(socket.IPPROTO_IP, socket.IP_MULTICAST_IF, socket.inet_aton(LOOPBACK[0]))
            for packet in rubbish.packets():
                anybody.sendto(packet, ("224.0.0.251", 5353))
        with caplog.at_level(logging.DEBUG, "dsd_node.membership.lan"):
            await eventually(lambda: "cannot be looked up" in caplog.text, SECONDS)
        async with lan(other, b"", Address("127.0.0.1", 4101), {}.__setitem__, LOOPBACK):
            await eventually(lambda: other in met, SECONDS)


async def test_a_node_is_to_be_found_as_long_as_it_runs(monkeypatch: pytest.MonkeyPatch) -> None:
    is_open = asyncio.Event()

    @asynccontextmanager
    async def watched(*_: object) -> AsyncIterator[None]:
        is_open.set()
        yield
        is_open.clear()

    monkeypatch.setattr("dsd_node.membership.lan.lan", watched)
    membership = SwarmMembership(Secure.from_data_dir(None), find_seeds((), private=False, data_dir=None), None)
    running = asyncio.create_task(membership.run(Address("192.0.2.1", 4100), on_lan=True))
    await is_open.wait()
    await asyncio.sleep(0.1)
    assert is_open.is_set()
    running.cancel()
    await asyncio.wait([running])


def test_a_port_on_all_interfaces_has_addresses_to_dial() -> None:
    found = addresses_of_this_machine(4100)
    assert found
    assert all(address.port == 4100 and not address.is_unspecified for address in found)
