"""Which members have left, and when: in one peer's state machine, in a simulated swarm, and in a client's peer list."""

import asyncio
import time

import pytest

from dsd_client.swarm.peers.peer_list import list_stages
from dsd_core.membership.departures import MAX_DEPARTURES, REMEMBER_SECONDS, Departure
from dsd_core.membership.events import DeparturesListed, ExchangeSucceeded, ForwardedRecord, Gossip, ProbeFinished, Tick
from dsd_core.membership.record import Role, State
from dsd_core.network.identity import Identity
from dsd_node.membership.gossip_calls import CALL_ROUNDS
from testbed.simulation.world import simulated
from tests.core.membership import simulation
from tests.core.membership.conftest import signed_by
from tests.core.membership.nodes import GossipNode
from tests.core.membership.test_membership import ALICE, BOB, hear, membership_of


def departed(membership, now):
    return [(last.signed.record.peer, last.age_seconds) for last in membership.departures.recent(now)]


def test_a_silent_member_has_left_when_it_was_last_heard_and_is_remembered_after_its_removal():
    mine = membership_of(ALICE, BOB)
    mine.step(ExchangeSucceeded(ALICE.peer_id, Gossip()), 4.0)
    mine.step(ProbeFinished(ALICE.peer_id, False), 10.0)
    assert departed(mine, 10.0) == [(ALICE.peer_id, 6.0)]
    mine.step(Tick(), 50.0)
    assert departed(mine, 600.0) == [(ALICE.peer_id, 596.0)]
    assert not Departure(mine.departures.recent(600.0)[0].signed.record, 0.0).is_announced
    assert departed(mine, 4.0 + REMEMBER_SECONDS) == []


def test_an_announced_leave_keeps_the_time_of_its_announcement():
    mine = membership_of(ALICE)
    hear(mine, signed_by(ALICE, 20, state=State.DRAINING), now=5.0)
    hear(mine, signed_by(ALICE, 21, state=State.DRAINING), now=9.0)
    mine.step(ProbeFinished(ALICE.peer_id, False), 20.0)
    assert departed(mine, 20.0) == [(ALICE.peer_id, 15.0)]
    assert Departure(mine.departures.recent(20.0)[0].signed.record, 0.0).is_announced


def test_a_member_that_returns_has_not_left():
    mine = membership_of(ALICE)
    mine.step(ProbeFinished(ALICE.peer_id, False), 10.0)
    hear(mine, signed_by(ALICE, 20, state=State.JOINING), now=11.0)
    assert departed(mine, 11.0) == []


@pytest.mark.parametrize(
    ("known", "claimed", "is_believed"),
    [
        (None, {"sequence": 20}, True),
        ({"sequence": 20, "role": Role.RELAY}, {"sequence": 19, "state": State.DRAINING}, True),
        ({"sequence": 20}, {"sequence": 20}, False),
        ({"sequence": 20}, {"sequence": 19, "state": State.DRAINING}, False),
        ({"sequence": 20}, {"sequence": 19, "role": Role.RELAY}, False),
    ],
    ids=["unknown", "paused", "its current record", "an earlier stop", "an earlier pause"],
)
def test_a_members_word_makes_no_departure_of_a_node_that_serves(known, claimed, is_believed):
    mine = membership_of()
    if known:
        hear(mine, signed_by(ALICE, **known), now=100.0)
    mine.step(DeparturesListed((ForwardedRecord(signed_by(ALICE, **claimed), 30.0),)), 100.0)
    assert departed(mine, 100.0) == ([(ALICE.peer_id, 30.0)] if is_believed else [])


def test_only_the_latest_departures_are_kept():
    mine, others = membership_of(), [Identity.ephemeral() for _ in range(MAX_DEPARTURES + 2)]
    for number, other in enumerate(others):
        hear(mine, signed_by(other, state=State.DRAINING), now=number)
    assert [peer for peer, _ in departed(mine, 20.0)] == [other.peer_id for other in reversed(others[2:])]


@pytest.mark.parametrize("size", [2, 3, 5, 8])
def test_every_member_of_a_home_names_a_machine_within_ten_rounds_of_its_power_cut(size, monkeypatch):
    monkeypatch.setattr(simulation, "TIMEOUT", CALL_ROUNDS)
    for seed in range(10):
        swarm = simulation.SimulatedSwarm(size, seed=seed)
        swarm.run(10)
        lost, *others = swarm.peers
        swarm.down.add(lost)
        swarm.run(10)
        for other in others:
            assert [peer for peer, _ in departed(swarm.peers[other], swarm.now)] == [lost], seed


@simulated
async def test_a_client_learns_from_any_member_which_node_has_died():
    first = await GossipNode.start()
    second = await GossipNode.start([first.token])
    try:
        async with asyncio.timeout(20), first.transport.channel(first.address, first.peer) as channel:
            while second.peer not in first.knows:  # noqa: ASYNC110
                await asyncio.sleep(0.02)
            await second.kill()
            killed_at = time.time()
            while second.peer in first.knows or first.membership.gossiper.suspected:  # noqa: ASYNC110
                await asyncio.sleep(0.02)
            [departure] = (await list_stages(channel, "", b"")).departed
            assert (departure.record.peer, departure.is_announced) == (second.peer, False)
            assert departure.at == pytest.approx(killed_at, abs=2.0)
            assert (await list_stages(channel, "00" * 32, b"")).departed == ()
    finally:
        await second.kill()
        await first.kill()
