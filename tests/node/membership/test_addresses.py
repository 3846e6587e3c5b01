"""Peers with several addresses, stale addresses, and hosts named with a join code."""

import asyncio

import pytest

from dsd_core.address import Address
from dsd_core.errors import PeerLost, Refused
from dsd_core.membership.events import Exchange, Gossip, Introduced, Tick
from dsd_core.membership.table import Table
from dsd_core.network.joining.first_contact import meet
from dsd_core.network.joining.join_code import JoinCode
from dsd_core.network.joining.join_token import JoinToken
from dsd_core.network.links.paths import RelayAddress
from dsd_core.network.seeds import Seeds
from dsd_core.network.transport import Secure
from dsd_node.membership.gossip import Gossiper
from dsd_node.membership.gossip_calls import ReachedAddresses
from testbed.simulation.world import simulated
from tests.conftest import eventually
from tests.core.membership.conftest import signed_by
from tests.core.membership.nodes import GossipNode
from tests.core.membership.test_membership import ALICE, BOB, ME, membership_of, only
from tests.core.network.trust.test_join_token import SEED, a_field, sealed

LAN, VPN, MOVED = Address("192.168.1.2", 4100), Address("100.64.0.1", 4100), Address("192.168.1.12", 4100)


@simulated
async def test_a_host_must_prove_that_it_has_the_code(tmp_path):
    code, other = JoinCode.generate(), JoinCode.generate()
    founder, *strangers = [await GossipNode.start(join) for join in ([code.encode()], [other.encode()], [])]
    second = await GossipNode.start([f"{code.encode()}@{founder.address}"], tmp_path)
    try:
        await eventually(lambda: founder.knows == second.knows == {founder.peer, second.peer})
        assert not (tmp_path / "known_peers").exists(), "a pin would refuse the member that gets this address next"
        for stranger in strangers:
            with pytest.raises(Refused, match="does not prove that it has this join code"):
                await meet(Secure.from_data_dir(None, code.secret), stranger.address, code)
    finally:
        await asyncio.gather(*(node.kill() for node in (founder, second, *strangers)))


def test_further_addresses_are_in_fields_that_a_reader_may_skip():
    ((here, peer),) = JoinToken.decode(sealed(SEED)).seeds
    token = Seeds().token([(here, peer), (VPN, peer)])
    assert token.encode() == sealed(SEED + a_field(5, b"100.64.0.1:4100"))
    assert JoinToken.decode(token.encode()) == token


def test_a_stale_introduction_does_not_replace_a_current_one():
    mine = membership_of()
    for address in (MOVED, LAN):
        mine.step(Introduced(ALICE.peer_id, (address,)), 0.0)
    assert set(only(Exchange, mine.step(Tick(), 1.0)).addresses) == {LAN, MOVED}


def test_a_member_that_is_introduced_at_a_new_address_is_called_there():
    mine = membership_of(ALICE)
    assert mine.step(Introduced(ALICE.peer_id, signed_by(ALICE).record.addresses), 0.0) == []
    assert MOVED in only(Exchange, mine.step(Introduced(ALICE.peer_id, (MOVED,)), 0.0)).addresses


@simulated
async def test_a_timeout_at_a_former_address_raises_no_suspicion(monkeypatch):
    mine = membership_of()
    gossiper = Gossiper(Secure(ME, None), mine.config)

    async def time_out(*_):
        if not gossiper.records:
            gossiper._membership.table.admit(signed_by(ALICE, addresses=(MOVED,)), 0.0, asyncio.get_running_loop().time())
        raise PeerLost("no answer")

    monkeypatch.setattr(gossiper.calls, "exchange", time_out)
    await gossiper._exchange(Exchange(ALICE.peer_id, (LAN,), Gossip()))
    assert (len(gossiper.records), gossiper.suspected) == (1, [])
    await gossiper._exchange(Exchange(ALICE.peer_id, (MOVED,), Gossip()))
    assert (gossiper.records, len(gossiper.suspected)) == ([], 1)


def test_toggling_a_vpn_is_not_taken_for_a_copied_key():
    table = Table()
    for sequence, addresses in enumerate([(LAN,), (LAN, VPN), (VPN, LAN), (LAN, VPN), (LAN,)], 1):
        table.admit(signed_by(ALICE, sequence, addresses=addresses), 0.0, float(sequence))
    assert table[signed_by(ALICE).record.handle].record.addresses == (LAN,)


def test_the_address_that_reached_a_peer_is_kept_until_the_peer_moves():
    reached = ReachedAddresses()
    reached.add(ALICE.peer_id, VPN, (LAN,))
    reached.add(BOB.peer_id, RelayAddress("203.0.113.1", 5100), (LAN,))
    assert [reached.of(ALICE.peer_id, advertised) for advertised in ((LAN,), (), (MOVED,))] == [(LAN, VPN), (VPN,), (MOVED,)]
    assert reached.of(BOB.peer_id, (LAN,)) == (LAN,)
