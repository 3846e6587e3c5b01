"""One peer's gossip state machine: rounds, suspicion, refutation and removal of dead peers."""

import random
from dataclasses import replace

import pytest

from dsd_core.address import Address
from dsd_core.membership.events import (
    Action,
    Exchange,
    ExchangeFailed,
    ExchangeSucceeded,
    ForwardedRecord,
    Found,
    Gossip,
    GossipDigest,
    GossipReceived,
    Introduced,
    KeyConflict,
    Lost,
    ProbeFinished,
    ProbeThrough,
    Publish,
    Published,
    Reply,
    Tick,
)
from dsd_core.membership.ids import Handle, handle_of
from dsd_core.membership.membership import AWAKE_ROUNDS, MAX_OUTSIDERS, OUTSIDE_ROUNDS, Membership, MembershipConfig
from dsd_core.membership.record import SignedRecord
from dsd_core.membership.table import MOVE_SECONDS
from dsd_core.network.identity import Identity
from tests.core.membership.conftest import signed_by

ME, ALICE, BOB, CAROL = (Identity.ephemeral() for _ in range(4))
ALL = (Handle(b""), Handle(b""))


def first_of(_: int) -> int:
    return 0


def membership_of(*others: Identity, now: float = 0.0) -> Membership:
    """Ours, which holds the first record of each of the others."""
    mine = Membership(ME.peer_id, first_of, MembershipConfig(refresh_rounds=1000))
    mine.step(Published(signed_by(ME, 7)), now)
    hear(mine, *(signed_by(other) for other in others), now=now)
    return mine


def hear(mine: Membership, *records: SignedRecord, now: float = 0.0) -> list[Action]:
    actions = mine.step(GossipReceived(Gossip(records=tuple(ForwardedRecord(signed, 1.0) for signed in records))), now)
    assert isinstance(actions[-1], Reply)
    return actions[:-1]


def reply(mine: Membership, gossip: Gossip, now: float = 0.0) -> Gossip:
    answer = mine.step(GossipReceived(gossip), now)[-1]
    assert isinstance(answer, Reply)
    return answer.gossip


def only(kind: type[Action], actions: list[Action]) -> Action:  # type: ignore[valid-type]
    [found] = [action for action in actions if isinstance(action, kind)]
    return found


def bury(mine: Membership, identity: Identity) -> None:
    """Suspect a peer, and let its window pass."""
    mine.step(ProbeFinished(identity.peer_id, False), 0.0)
    assert Lost(identity.peer_id, is_dead=True) in mine.step(Tick(), 50.0)


def test_a_new_peer_publishes_its_record_on_the_first_tick() -> None:
    assert Publish(0, 240) in Membership(ME.peer_id, first_of).step(Tick(), 0.0)


def test_a_record_is_refreshed_before_it_expires() -> None:
    mine = Membership(ME.peer_id, first_of)
    mine.step(Published(signed_by(ME, 7)), 0.0)
    assert mine.step(Tick(), 29.0) == []
    assert mine.step(Tick(), 30.0) == [Publish(7, 480)]


@pytest.mark.parametrize("members", [1, 30, 1000])
def test_a_swarm_of_any_size_refreshes_at_most_one_record_per_round_and_before_it_expires(members: int) -> None:
    config = MembershipConfig()
    assert members / config.refresh_seconds(members) <= 1 / config.round_seconds
    assert config.refresh_seconds(members) + config.spread_seconds(members) < config.ttl_seconds(members)


def test_a_published_record_is_pushed_to_peers_at_once() -> None:
    mine = membership_of(ALICE, BOB)
    news = signed_by(ME, 8)
    told = mine.step(Published(news), 1.0)
    assert {action.peer for action in told} == {ALICE.peer_id, BOB.peer_id}  # type: ignore[union-attr]
    assert all(action.gossip == Gossip(records=(ForwardedRecord(news, 0.0),)) for action in told)  # type: ignore[union-attr]


def test_new_timings_pass_to_the_successor_of_a_calm_peer_and_news_wakes_it() -> None:
    mine = membership_of(ALICE, BOB)
    for _ in range(AWAKE_ROUNDS + 1):
        mine.step(Tick(is_connected=True), 1.0)
    capacity = signed_by(ME).record.capacity
    passed = mine.step(Published(signed_by(ME, 8, capacity=replace(capacity, frame_seconds=0.5))), 2.0)
    assert mine.is_calm
    assert [action.peer for action in passed] == [mine.successor.peer]
    mine.step(Published(signed_by(ME, 9, capacity=replace(capacity, free_positions=0))), 3.0)
    assert not mine.is_calm


def test_rounds_contact_all_peers_in_turn() -> None:
    mine = membership_of(ALICE, BOB, CAROL)
    asked = [only(Exchange, mine.step(Tick(), float(now))).peer for now in range(6)]  # type: ignore[union-attr]
    assert set(asked[:3]) == set(asked[3:]) == {ALICE.peer_id, BOB.peer_id, CAROL.peer_id}


def test_a_round_sends_a_digest_of_the_known_records() -> None:
    mine = membership_of(ALICE)
    gossip = only(Exchange, mine.step(Tick(), 0.0)).gossip  # type: ignore[union-attr]
    assert gossip.held == GossipDigest({handle_of(ALICE.peer_id): 1, handle_of(ME.peer_id): 7}, *ALL)


def test_a_reply_sends_missing_records_and_requests_newer_ones() -> None:
    mine = membership_of(ALICE, BOB)
    answer = reply(mine, Gossip(held=GossipDigest({handle_of(ALICE.peer_id): 2, handle_of(CAROL.peer_id): 1}, *ALL)))
    assert {passed.signed.record.peer for passed in answer.records} == {ME.peer_id, BOB.peer_id}
    assert set(answer.wanted) == {handle_of(ALICE.peer_id), handle_of(CAROL.peer_id)}


def test_records_in_the_callers_digest_are_not_sent_again() -> None:
    mine = membership_of(ALICE)
    held = {handle_of(ALICE.peer_id): 1, handle_of(ME.peer_id): 7}
    assert reply(mine, Gossip(held=GossipDigest(held, *ALL))) == Gossip()


def test_requested_records_are_pushed_once() -> None:
    mine = membership_of(ALICE, BOB)
    [push] = mine.step(ExchangeSucceeded(ALICE.peer_id, Gossip(wanted=(handle_of(BOB.peer_id), handle_of(CAROL.peer_id)))), 3.0)
    assert push == Exchange(
        ALICE.peer_id, (Address("127.0.0.1", 4100),), Gossip(records=(ForwardedRecord(signed_by(BOB), 4.0),))
    )
    assert mine.step(ExchangeSucceeded(ALICE.peer_id, reply(membership_of(), push.gossip)), 3.0) == []  # type: ignore[union-attr]


def test_a_new_member_is_announced_once() -> None:
    mine = membership_of()
    assert hear(mine, signed_by(ALICE, 1)) == [Found(ALICE.peer_id)]
    assert hear(mine, signed_by(ALICE, 2)) == []


def test_an_unresponsive_peer_is_probed_indirectly_before_it_is_suspected() -> None:
    mine = membership_of(ALICE, BOB, CAROL)
    [probe] = mine.step(ExchangeFailed(ALICE.peer_id), 0.0)
    assert isinstance(probe, ProbeThrough)
    assert (set(probe.helpers), probe.peer) == ({BOB.peer_id, CAROL.peer_id}, ALICE.peer_id)
    assert mine.step(ProbeFinished(ALICE.peer_id, True), 1.0) == []
    assert mine.table.suspected == {}


def test_an_unresponsive_peer_is_suspected_at_once_if_no_other_can_probe_it() -> None:
    mine = membership_of(ALICE)
    assert mine.step(ExchangeFailed(ALICE.peer_id), 0.0) == []
    assert list(mine.table.suspected) == [handle_of(ALICE.peer_id)]
    assert [signed.record.peer for signed in mine.suspected(0.0)] == [ALICE.peer_id]
    assert ALICE.peer_id not in [signed.record.peer for signed in mine.records(0.0)]


def test_a_silent_suspect_is_declared_dead_after_the_suspicion_timeout() -> None:
    mine = membership_of(ALICE, BOB)
    mine.step(ProbeFinished(ALICE.peer_id, False), 0.0)
    window = mine.config.suspicion_seconds(3)
    assert mine.records(1.0) == [signed_by(ME, 7), signed_by(BOB)]
    assert not any(isinstance(action, Lost) for action in mine.step(Tick(), window - 0.1))
    assert Lost(ALICE.peer_id, is_dead=True) in mine.step(Tick(), window)


def test_the_suspicion_is_passed_on_and_the_suspect_refutes_it() -> None:
    mine, alice = membership_of(ALICE, BOB), Membership(ALICE.peer_id, first_of)
    alice.step(Published(signed_by(ALICE, 1)), 0.0)
    mine.step(ProbeFinished(ALICE.peer_id, False), 0.0)
    gossip = only(Exchange, mine.step(Tick(), 0.0)).gossip  # type: ignore[union-attr]
    assert gossip.suspected == {handle_of(ALICE.peer_id): 1}
    assert Publish(1, alice.config.ttl_seconds(2)) in alice.step(GossipReceived(gossip), 1.0)
    hear(mine, signed_by(ALICE, 2), now=2.0)
    assert mine.table.suspected == {}
    assert not any(isinstance(action, Lost) for action in mine.step(Tick(), 100.0))


def test_a_repeated_record_does_not_refute_a_suspicion() -> None:
    mine = membership_of(ALICE)
    mine.step(ProbeFinished(ALICE.peer_id, False), 0.0)
    hear(mine, signed_by(ALICE, 1), now=1.0)
    assert list(mine.table.suspected) == [handle_of(ALICE.peer_id)]


@pytest.mark.parametrize("sequence", [6, 8, 2**64 - 1])
def test_a_suspicion_with_another_sequence_number_is_ignored(sequence: int) -> None:
    """Otherwise any peer could exhaust our sequence numbers."""
    mine = membership_of(ALICE)
    suspected = {handle_of(ME.peer_id): sequence, handle_of(ALICE.peer_id): sequence, handle_of(BOB.peer_id): sequence}
    assert [type(action) for action in mine.step(GossipReceived(Gossip(suspected=suspected)), 0.0)] == [Reply]
    assert mine.table.suspected == {}


def test_an_old_record_does_not_revive_a_dead_peer() -> None:
    mine = membership_of(ALICE, BOB)
    bury(mine, ALICE)
    assert hear(mine, signed_by(ALICE, 1), now=51.0) == []
    assert mine.table.get(handle_of(ALICE.peer_id)) is None


def test_a_peer_that_still_lists_a_dead_one_is_sent_a_suspicion() -> None:
    mine = membership_of(ALICE, BOB)
    bury(mine, ALICE)
    held = {handle_of(ALICE.peer_id): 1, handle_of(BOB.peer_id): 1, handle_of(ME.peer_id): 7}
    assert reply(mine, Gossip(held=GossipDigest(held, *ALL)), 51.0) == Gossip(suspected={handle_of(ALICE.peer_id): 1})


def test_a_dead_peer_rejoins_with_a_newer_record() -> None:
    mine = membership_of(ALICE, BOB)
    bury(mine, ALICE)
    assert hear(mine, signed_by(ALICE, 2), now=51.0) == [Found(ALICE.peer_id)]


def test_dead_peers_are_retried_occasionally() -> None:
    """Otherwise the two halves of a partitioned swarm would never merge again."""
    mine = membership_of(ALICE, BOB)
    bury(mine, ALICE)
    tried = [action.peer for _ in range(20) for action in mine.step(Tick(), 51.0) if isinstance(action, Exchange)]
    assert tried.count(ALICE.peer_id) == 2


def test_the_retry_list_is_bounded_and_keeps_some_older_peers() -> None:
    """A long-absent peer may be behind a link that is eventually repaired."""
    mine = Membership(ME.peer_id, random.Random(1).randrange)
    away = [Identity.ephemeral().peer_id for _ in range(2 * MAX_OUTSIDERS)]
    for peer in away:
        mine.step(Introduced(peer, (Address("192.0.2.1", 1),)), 0.0)
    tried = {only(Exchange, mine.step(Tick(), float(number))).peer for number in range(1000)}  # type: ignore[attr-defined]
    assert len(tried) == MAX_OUTSIDERS
    assert tried & set(away[:MAX_OUTSIDERS])


def test_an_expired_record_is_removed_and_not_accepted_again() -> None:
    mine = membership_of(ALICE)
    mine.step(Tick(), 0.0)
    assert mine.records(121.0) == []
    assert Lost(ALICE.peer_id, is_dead=False) in mine.step(Tick(), 121.0)
    assert hear(mine, signed_by(ALICE, 1), now=122.0) == []


def test_a_seed_is_asked_at_once_and_again_until_it_answers() -> None:
    mine = membership_of()
    there = (Address("127.0.0.9", 1),)
    assert [action.peer for action in mine.step(Introduced(ALICE.peer_id, there), 0.0)] == [ALICE.peer_id]  # type: ignore[union-attr]
    mine.step(ExchangeFailed(ALICE.peer_id), 1.0)
    again = only(Exchange, mine.step(Tick(), 2.0))
    assert (again.peer, again.addresses) == (ALICE.peer_id, there)  # type: ignore[union-attr]
    assert mine.step(Introduced(ME.peer_id, there), 2.0) == []


@pytest.mark.parametrize(("is_overloaded", "calls"), [(False, 3 * OUTSIDE_ROUNDS), (True, 3)])
def test_an_overloaded_seed_is_asked_less_often_than_an_absent_one(is_overloaded: bool, calls: int) -> None:
    mine = membership_of()
    asked = mine.step(Introduced(ALICE.peer_id, (Address("127.0.0.9", 1),)), 0.0)
    exchanges = []
    for _ in range(3 * OUTSIDE_ROUNDS):
        if asked:
            mine.step(ExchangeFailed(ALICE.peer_id, is_overloaded), 0.0)
        asked = [action for action in mine.step(Tick(), 0.0) if isinstance(action, Exchange)]
        exchanges += asked
    assert len(exchanges) == calls


def test_our_record_from_an_earlier_run_is_superseded_by_a_higher_sequence() -> None:
    mine = membership_of(ALICE)
    assert hear(mine, signed_by(ME, 9)) == [Publish(9, mine.config.ttl_seconds(3))]
    assert hear(mine, signed_by(ME, 6)) == []


def test_another_node_using_our_key_is_detected() -> None:
    elsewhere = (Address("127.0.0.9", 1),)
    actions = hear(membership_of(ALICE), signed_by(ME, 9, addresses=elsewhere))
    assert [type(action) for action in actions] == [KeyConflict, Publish]
    assert actions[0] == KeyConflict(elsewhere)


def test_copies_that_publish_in_lockstep_are_detected_after_move_seconds() -> None:
    here, there = (Address("127.0.0.8", 1),), (Address("127.0.0.9", 1),)
    third = membership_of()
    copies = {addresses: Membership(ALICE.peer_id, first_of) for addresses in (here, there)}

    def publish(addresses: tuple[Address, ...], sequence: int, now: float) -> None:
        signed = signed_by(ALICE, sequence, addresses=addresses)
        copies[addresses].step(Published(signed), now)
        hear(third, signed, now=now)

    def conflicts(now: float) -> list[Action]:
        passed_on = third.table[handle_of(ALICE.peer_id)].signed
        actions = [action for copy in copies.values() for action in hear(copy, passed_on, now=now)]
        return [action for action in actions if isinstance(action, KeyConflict)]

    publish(here, 1, 0.0)
    for sequence, now in ((2, 0.0), (4, MOVE_SECONDS / 2)):
        publish(there, sequence, now)
        publish(here, sequence + 1, now)
        # The third node refuses the return to `here`. The record that it keeps is older, so it reveals no conflict.
        assert conflicts(now) == []
    publish(there, 6, MOVE_SECONDS)
    publish(here, 7, MOVE_SECONDS)
    assert conflicts(MOVE_SECONDS) == [KeyConflict(here)]


