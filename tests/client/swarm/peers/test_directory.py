"""The client's directory of peers: gossip records, their expiry, and merging probe results."""

import pytest

from dsd_client.swarm.peers.contact import Contact
from dsd_client.swarm.peers.directory import PeerDirectory
from dsd_client.swarm.peers.peer_list import PeerList
from dsd_client.swarm.peers.pipeline_choice import failures_of, one_per_peer
from dsd_client.swarm.peers.stage import Stage
from dsd_core.address import Address
from dsd_core.errors import NoPeers, Refused
from dsd_core.membership.ids import PeerId
from dsd_core.membership.record import Capacity, Holding, PeerRecord, Role, State
from dsd_core.network.transport import PLAINTEXT_PEER_ID
from dsd_core.release import PROTOCOL_VERSION
from dsd_core.wire.v1 import stage_pb2

HERE, THERE = Address("192.0.2.1", 4100), Address("192.0.2.2", 4100)
ALICE, BOB = PeerId("alice"), PeerId("bob")


def record(peer: PeerId, address: Address = HERE, state: State = State.SERVING) -> PeerRecord:
    holding = Holding("tiny", "00", "float32", range(4), 4, 32, 320, 512)
    return PeerRecord(peer, b"", 1, 60, PROTOCOL_VERSION, (address,), Role.TARGET, state, holding, Capacity(1, 1))


def told(*records: PeerRecord, named: tuple[tuple[Address, PeerId | None], ...] = ()) -> PeerDirectory:
    directory = PeerDirectory(named)
    directory.update_from(PeerList(records), now=0.0)
    return directory


def stage(address: Address, peer: PeerId, round_trip: float = 0.01) -> Stage:
    return Stage(address, peer, None, stage_pb2.DescribeResponse(), round_trip)  # type: ignore[arg-type]  # nobody is called


def test_two_peers_at_one_address_are_separate_candidates() -> None:
    directory = told(record(ALICE), record(BOB))
    assert set(directory.candidates) == {Contact(HERE, ALICE), Contact(HERE, BOB)}


def test_a_relay_that_one_list_lacks_is_still_asked_until_its_record_expires() -> None:
    directory, relays = told(), (record(ALICE), record(BOB, THERE))
    directory.update_from(PeerList(relays=relays), now=0.0)
    directory.update_from(PeerList(relays=relays[:1]), now=59.0)
    assert set(directory.recent_relays) == {Contact(HERE, ALICE), Contact(THERE, BOB)}
    directory.update_from(PeerList(relays=relays[:1]), now=61.0)
    assert directory.recent_relays == [Contact(HERE, ALICE)]


def test_a_peer_that_stopped_serving_is_a_late_candidate_for_its_records_lifetime_after_the_first_list_without_it() -> None:
    directory = told(record(ALICE), record(BOB, THERE))
    for now in (1000.0, 1059.0):
        directory.update_from(PeerList((record(ALICE, state=State.JOINING),)), now=now)
        assert directory.candidates == []
        assert set(directory.late_candidates) == {Contact(HERE, ALICE), Contact(THERE, BOB)}
    directory.update_from(PeerList(), now=1061.0)
    assert directory.late_candidates == []


def test_seeds_remain_candidates_after_all_records_expire() -> None:
    directory = told(record(BOB, THERE), named=((HERE, None),))
    directory.forget_expired(59.0)
    assert directory.candidates == [Contact(HERE), Contact(THERE, BOB)]
    directory.forget_expired(61.0)
    assert directory.candidates == [Contact(HERE)]


@pytest.mark.parametrize(
    ("named", "claims", "answered", "kept"),
    [
        (None, (ALICE,), (), [ALICE]),
        (None, (ALICE, BOB), (), []),
        (None, (ALICE, BOB), (BOB,), [BOB]),
        (None, (ALICE, BOB), (ALICE, BOB), [ALICE, BOB]),
        (None, (ALICE,), (BOB,), []),
        (BOB, (ALICE,), (), []),
        (BOB, (ALICE, BOB), (), [BOB]),
        (BOB, (ALICE,), (ALICE,), [ALICE]),
    ],
)
def test_a_contested_address_is_saved_only_for_a_named_or_responding_peer(
    named: PeerId | None, claims: tuple[PeerId, ...], answered: tuple[PeerId, ...], kept: list[PeerId]
) -> None:
    """Otherwise a peer that merely claims an address would be dialled there on the next start."""
    directory = told(*map(record, claims), named=((HERE, named),))
    lasting = directory.seeds_to_save([Contact(HERE, peer) for peer in answered])
    assert {contact.peer for contact in lasting} == set(kept)


def test_plaintext_peers_are_distinguished_by_address() -> None:
    one, other = stage(HERE, PLAINTEXT_PEER_ID), stage(THERE, PLAINTEXT_PEER_ID)
    assert list(one_per_peer({one.contact: one, other.contact: other}).values()) == [one, other]


def test_a_peer_with_several_addresses_is_kept_at_the_nearest() -> None:
    far, near, gone = stage(HERE, ALICE, 0.1), stage(THERE, ALICE, 0.01), NoPeers("nobody is there")
    found = {Contact(Address("192.0.2.3", 1), ALICE): gone, Contact(HERE): far, Contact(THERE, ALICE): near}
    assert one_per_peer(found) == {Contact(THERE, ALICE): near}


def test_a_failure_is_attributed_to_the_peer_known_at_that_address() -> None:
    gone = NoPeers("nobody is there")
    assert one_per_peer({Contact(HERE): gone}) == {Contact(HERE): gone}
    assert one_per_peer({Contact(HERE): gone, Contact(HERE, ALICE): gone}) == {Contact(HERE, ALICE): gone}


def test_a_peer_replaced_at_its_address_is_not_reported_as_a_failure() -> None:
    impostor, gone = Refused("somebody else is there"), NoPeers("nobody is there")
    impostor.is_impostor = True
    assert failures_of({Contact(HERE, ALICE): impostor, Contact(HERE, BOB): stage(HERE, BOB)}) == []
    assert failures_of({Contact(HERE, ALICE): impostor, Contact(THERE, BOB): gone}) == [impostor, gone]
