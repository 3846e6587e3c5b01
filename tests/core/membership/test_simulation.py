"""Gossip in virtual time: propagation speed, traffic and failure detection."""

import pytest

from dsd_core.membership.events import ForwardedRecord, Gossip, GossipDigest, Introduced
from dsd_core.membership.ids import HANDLE_BYTES, Handle, handle_of
from dsd_core.wire.gossip import request_to_wire, response_to_wire
from tests.core.membership.conftest import signed_by
from tests.core.membership.simulation import SimulatedSwarm, size_of
from tests.core.membership.test_table import ALICE, BOB


@pytest.mark.faults("core")
def test_an_update_reaches_99_percent_of_1000_peers_in_ten_rounds_with_little_traffic() -> None:
    swarm = SimulatedSwarm(1000)
    swarm.run(10)
    swarm.bytes.clear()
    peer = next(iter(swarm.peers))
    swarm.publish(peer)
    swarm.run(10)
    assert swarm.know(peer) >= 990
    swarm.run(5)
    sent_and_received = sum(swarm.bytes.values()) / len(swarm.peers) / (15 * swarm.config.round_seconds)
    assert sent_and_received < 4000
    assert swarm.lost == []


@pytest.mark.sampled("core")
@pytest.mark.parametrize("loss", [0.0, 0.05])
def test_no_live_peer_is_declared_dead(loss: float) -> None:
    """100 rounds are longer than any suspicion timeout."""
    swarm = SimulatedSwarm(100, loss=loss)
    swarm.run(100)
    assert swarm.lost == []
    assert (swarm.suspicions > 0) == (loss > 0)


def test_every_peer_declares_a_dead_peer_dead_exactly_once() -> None:
    swarm = SimulatedSwarm(100)
    dead = next(iter(swarm.peers))
    swarm.down.add(dead)
    swarm.run(60)
    mourners = {peer for peer, lost in swarm.lost if lost.peer == dead and lost.is_dead}
    assert mourners == set(swarm.peers) - {dead}
    assert len(swarm.lost) == 99


def test_a_peer_declared_dead_rejoins_with_a_new_record() -> None:
    swarm = SimulatedSwarm(30)
    dead = next(iter(swarm.peers))
    swarm.down.add(dead)
    swarm.run(60)
    assert swarm.know(dead) == 1  # itself
    swarm.down.clear()
    swarm.publish(dead)
    swarm.run(30)
    assert swarm.know(dead) == 30


def test_a_partitioned_swarm_merges_again() -> None:
    swarm = SimulatedSwarm(20)
    left = set(list(swarm.peers)[:10])
    swarm.cut = left
    swarm.run(100)
    assert {len(membership.table) for membership in swarm.peers.values()} == {10}
    swarm.cut = set()
    swarm.run(60)
    assert {len(membership.table) for membership in swarm.peers.values()} == {20}


def test_peers_that_know_one_seed_find_each_other() -> None:
    swarm = SimulatedSwarm(50, acquainted=False)
    seed, *others = swarm.peers
    for other in others:
        swarm.introduce(other, seed, Introduced)
    swarm.run(10)
    assert {len(membership.table) for membership in swarm.peers.values()} == {50}


def test_a_peer_that_missed_an_update_eventually_gets_it() -> None:
    """The update is no longer pushed when the peer returns, so it must come from comparing digests."""
    swarm = SimulatedSwarm(40)
    away, known, *_ = swarm.peers
    swarm.down.add(away)
    swarm.publish(known)
    swarm.run(9)
    swarm.down.clear()
    swarm.run(30)
    assert swarm.know(known) == 40


def calm_swarm(size: int) -> SimulatedSwarm:
    swarm = SimulatedSwarm(size)
    swarm.run(40)
    assert all(membership.is_calm for membership in swarm.peers.values())
    return swarm


def test_renewals_keep_all_records_alive_and_wake_nobody() -> None:
    swarm = calm_swarm(6)
    before = [membership.changes for membership in swarm.peers.values()]
    swarm.run(1.5 * swarm.config.ttl_seconds(7))
    assert [membership.changes for membership in swarm.peers.values()] == before
    assert {len(membership.records(swarm.now)) for membership in swarm.peers.values()} == {6}


def test_news_reaches_all_of_a_calm_swarm_in_two_rounds() -> None:
    swarm = calm_swarm(50)
    peer = next(iter(swarm.peers))
    swarm.publish(peer)
    swarm.run(2)
    assert swarm.know(peer) == 50


def test_a_calm_swarm_notices_the_death_of_neighbours_in_the_ring() -> None:
    swarm = calm_swarm(20)
    swarm.down = set(sorted(swarm.peers, key=handle_of)[:3])
    swarm.run(20)
    assert {len(each.records(swarm.now)) for peer, each in swarm.peers.items() if peer not in swarm.down} == {17}


NOW = 1_800_000_000_000
"""Sequences are milliseconds."""


def handles(first: int, count: int) -> list[Handle]:
    return [Handle(index.to_bytes(HANDLE_BYTES)) for index in range(first, first + count)]


@pytest.mark.parametrize(
    "gossip",
    [
        Gossip(
            held=GossipDigest(dict.fromkeys(handles(1, 25), NOW), *handles(1, 2)), suspected=dict.fromkeys(handles(1, 2), NOW)
        ),
        Gossip(
            records=(ForwardedRecord(signed_by(ALICE), 10.0), ForwardedRecord(signed_by(BOB), 0.5)), wanted=tuple(handles(1, 3))
        ),
    ],
)
def test_the_simulated_message_size_is_within_5_percent_of_the_real_one(gossip: Gossip) -> None:
    message = request_to_wire(gossip) if gossip.held else response_to_wire(gossip)
    assert message.ByteSize() == pytest.approx(size_of(gossip), rel=0.05)
