"""Whose answer confirms a client's saved revocations."""

import asyncio
from contextlib import nullcontext
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest

from dsd_client.swarm.peers import revocation_watch
from dsd_client.swarm.peers.contact import Contact
from dsd_client.swarm.peers.directory import PeerDirectory
from dsd_client.swarm.peers.revocation_watch import RevocationWatch
from dsd_core.address import Address
from testbed.simulation.world import simulated

LOOPBACK, LAN = Address("127.0.0.1", 4100), Address("192.168.1.2", 4100)


@pytest.mark.parametrize("named", ["own", None], ids=["a seed with its peer id", "a bare seed"])
@pytest.mark.parametrize(("answering", "is_confirmed"), [("own", False), ("other", True)])
@simulated
async def test_the_node_on_this_machine_confirms_nothing_at_any_address(world, monkeypatch, named, answering, is_confirmed):
    monkeypatch.setattr(revocation_watch, "exchange_revocations", exchange := AsyncMock())
    dialler = SimpleNamespace(holders={LOOPBACK: "own"}, answered=(), known=lambda _: [Contact(LAN, answering)])
    dialler.records, dialler.record_of = (), lambda _: None
    dialler.dial = AsyncMock(return_value=(answering, nullcontext()))
    access = SimpleNamespace(anchor=b"secret", is_list_confirmed=False)
    RevocationWatch(PeerDirectory([(LOOPBACK, named)]), dialler, access).refresh()
    await asyncio.sleep(1)
    assert (exchange.await_count, access.is_list_confirmed) == (1, is_confirmed)
