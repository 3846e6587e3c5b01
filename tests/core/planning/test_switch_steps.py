"""The founder's and the followers' decisions in a switch of models, without clocks or sockets."""

import random
from dataclasses import replace

import pytest

from dsd_core.address import Address
from dsd_core.errors import OutOfCapacity, PeerLost, ProcessFailed, TimedOut
from dsd_core.membership.orders import PUBLIC_PROOF, Order, OrderedModel, SwitchInfo
from dsd_core.membership.profile import Point, Profile
from dsd_core.membership.record import Capacity, Holding, MachineInfo, PeerRecord, PlacementInfo, Role, State
from dsd_core.planning.memory.model_parts import Ends, ModelSize
from dsd_core.planning.partition.members import without_speed_noise
from dsd_core.planning.partition.split_choice import SplitChoice
from dsd_core.planning.switch.switch_follower import (
    OUTAGE_RETRY_ROUNDS,
    RETRY_ROUNDS,
    FollowerInputs,
    SwitchFailure,
    SwitchFollower,
    SwitchOffer,
)
from dsd_core.planning.switch.switch_leader import (
    GAP_ROUNDS,
    LOAD_ROUNDS,
    STRAGGLER_ROUNDS,
    Downloads,
    ModelTurn,
    SwitchLeader,
    TooLarge,
)
from dsd_core.planning.switch.switching import ANSWER_ROUNDS, prospective_members
from dsd_core.release import PROTOCOL_VERSION
from dsd_node.placement.shortfall_message import describe_shortfall

MIB = 1 << 20
OLD, NEW = OrderedModel("old", "aa" * 32), OrderedModel("new", "bb" * 32)
PROPOSED, ORDERED = Order("a", b"", 2, OLD, NEW), Order("a", b"", 3, NEW)
SIZE = ModelSize((100 * MIB,) * 8, Ends(0, 50 * MIB), buffers=10 * MIB)
FIRST, LAST = range(4), range(4, 8)


def reach(layers):
    return bytes(min(layers, 8 - start) for start in range(8))


def node(name, answer=None, model=OLD, span=range(8), state=State.SERVING):
    holding = Holding(model.name, model.manifest_hash, "float32", span, 8, 32, 320, 512)
    address = Address("127.0.0.1", 4100)
    record = PeerRecord(name * 52, b"", 1, 120, PROTOCOL_VERSION, (address,), Role.TARGET, state, holding, Capacity(100, 200))
    return replace(record, machine=MachineInfo(name), switch=answer or SwitchInfo())


def answer(span=range(0), fits=5, sequence=2, **changes):
    return SwitchInfo(sequence, reach(fits), 0.001, 0.001, span, **changes)


def leader_after_order():
    leader = SwitchLeader("new", SIZE, 0.0)
    ready = [node("a", answer(FIRST, is_ready=True)), node("b", answer(LAST, is_ready=True))]
    assert leader.step(ready, PROPOSED, 1.0) is ModelTurn.ORDER
    return leader


def test_the_model_is_ordered_only_when_all_have_their_layers_and_is_done_when_all_serve():
    leader, ready = SwitchLeader("new", SIZE, 0.0), node("a", answer(FIRST, is_ready=True))
    assert leader.step([ready, node("b")], PROPOSED, 1.0) is ModelTurn.WAIT
    downloading = node("b", answer(LAST, loaded_bytes=1, bytes_to_load=4))
    assert leader.step([ready, downloading], PROPOSED, 2.0) == Downloads(1, 2, 1, 4)
    assert leader.step([ready, node("b", answer(LAST, is_ready=True))], PROPOSED, 3.0) is ModelTurn.ORDER
    serving = node("a", model=NEW, span=FIRST)
    assert leader.step([serving, node("b", model=NEW, span=LAST, state=State.JOINING)], ORDERED, 4.0) is ModelTurn.WAIT
    assert leader.step([serving, node("b", model=NEW, span=LAST)], ORDERED, 5.0) is ModelTurn.FINISH


def test_a_silent_node_is_awaited_only_for_a_while():
    leader, records = SwitchLeader("new", SIZE, 0.0), [node("a", answer(range(8), fits=8, is_ready=True)), node("b")]
    assert leader.step(records, PROPOSED, ANSWER_ROUNDS - 1) is ModelTurn.WAIT
    assert leader.step(records, PROPOSED, ANSWER_ROUNDS) is ModelTurn.ORDER


@pytest.mark.parametrize(
    ("fits", "words"),
    [
        ((3, 2), "its 2 machines hold 5 of the 8 layers, and the other 3 need 360 MiB more"),
        ((7,), "its 1 machine holds 7 of the 8 layers, and the last one needs 160 MiB more"),
        ((0,), "no machine has room for the first layer, and all 8 need 860 MiB"),
    ],
)
def test_a_refusal_counts_the_layers_that_fit_and_the_bytes_of_the_rest(fits, words):
    records = [node(name, answer(fits=layers)) for name, layers in zip("ab", fits, strict=False)]
    refusal = SwitchLeader("new", SIZE, 0.0).step(records, PROPOSED, 1.0)
    assert isinstance(refusal, TooLarge)
    assert describe_shortfall(refusal.members, SIZE) == words


def test_a_switch_fails_if_a_node_fails_or_leaves_or_the_spans_leave_a_gap():
    failed = [node("a", answer(FIRST)), node("b", SwitchInfo(2, error="the disk is full", exit_code=18))]
    error = SwitchLeader("new", SIZE, 0.0).step(failed, PROPOSED, 1.0)
    assert (type(error), str(error), error.exit_code) == (ProcessFailed, "on b: the disk is full", 18)
    leader = SwitchLeader("new", SIZE, 0.0)
    leader.step([node("a", answer(FIRST)), node("b", answer(LAST))], PROPOSED, 1.0)
    assert isinstance(leader.step([node("a", answer(FIRST))], PROPOSED, 2.0), PeerLost)
    leader, gap = SwitchLeader("new", SIZE, 0.0), [node(name, answer(FIRST, is_ready=True)) for name in "ab"]
    assert leader.step(gap, PROPOSED, GAP_ROUNDS) is ModelTurn.WAIT
    assert isinstance(leader.step(gap, PROPOSED, GAP_ROUNDS + 1), OutOfCapacity)


def test_a_load_that_loses_a_node_or_never_ends_fails():
    first, loading = node("a", model=NEW, span=FIRST), node("b", model=NEW, span=LAST, state=State.JOINING)
    assert isinstance(leader_after_order().step([first], ORDERED, GAP_ROUNDS + 2), PeerLost)
    assert leader_after_order().step([first, loading], ORDERED, LOAD_ROUNDS) is ModelTurn.WAIT
    assert isinstance(leader_after_order().step([first, loading], ORDERED, LOAD_ROUNDS + 1), TimedOut)


def test_progress_has_no_total_until_every_machine_has_stated_its_own():
    done = node("a", answer(FIRST, is_ready=True, loaded_bytes=400, bytes_to_load=400))
    assert SwitchLeader("new", SIZE, 0.0).step([done, node("b", answer(LAST))], PROPOSED, 1.0) == Downloads(1, 2, 0, 0)


@pytest.mark.parametrize("seed", range(10))
def test_progress_never_goes_backwards(seed):
    chance, leader, fractions = random.Random(seed), SwitchLeader("new", SIZE, 0.0), []
    for now in range(30):
        totals = [chance.choice([0, 10**9, 3 * 10**9]) for _ in "ab"]
        answers = [answer(FIRST, loaded_bytes=chance.randint(0, total), bytes_to_load=total) for total in totals]
        progress = leader.step([node(name, each) for name, each in zip("ab", answers, strict=True)], PROPOSED, now)
        fractions += [round(progress.loaded_bytes / progress.total_bytes, 6)] if progress.total_bytes else []
    assert fractions == sorted(fractions)
    assert 0 < fractions[-1] <= 1


OFFER = SwitchOffer(NEW, SIZE, answer(sequence=0), first_span=lambda members: LAST)


def test_a_follower_plans_once_all_have_answered_and_loads_only_when_ordered():
    follower, both = SwitchFollower("b" * 52), [node("a", answer()), node("b", answer())]
    assert follower.step(FollowerInputs(PROPOSED, both, OLD), 0.0).prepare == NEW
    waiting = follower.step(FollowerInputs(PROPOSED, [node("a"), both[1]], OLD, OFFER), 1.0)
    assert (waiting.answer, waiting.download) == (answer(), None)
    assert follower.step(FollowerInputs(PROPOSED, both, OLD, OFFER), 2.0).download == LAST
    ready = follower.step(FollowerInputs(PROPOSED, both, OLD, OFFER, downloaded=LAST), 3.0)
    assert (ready.answer, ready.load) == (answer(LAST, is_ready=True), None)
    assert follower.step(FollowerInputs(ORDERED, both, OLD, OFFER, downloaded=LAST), 4.0).load == LAST
    after = follower.step(FollowerInputs(ORDERED, both, NEW, OFFER, downloaded=LAST), 5.0)
    assert (after.answer, after.prepare, after.load) == (SwitchInfo(), None, None)


def test_a_follower_downloads_nothing_for_a_model_that_will_be_refused_and_keeps_spans_from_before():
    assert SwitchFollower("b" * 52).step(FollowerInputs(PROPOSED, [node("b", answer())], OLD, OFFER), 0.0).download is None
    earlier = [node("a", answer(range(3, 8))), node("b", answer(range(3)))]
    assert SwitchFollower("b" * 52).step(FollowerInputs(PROPOSED, earlier, OLD, OFFER), 0.0).download == range(3)


@pytest.mark.parametrize(("is_outage", "rounds"), [(False, RETRY_ROUNDS), (True, OUTAGE_RETRY_ROUNDS)])
def test_a_failure_is_reported_until_a_retry_or_a_later_order(is_outage, rounds):
    follower, situation = SwitchFollower("b" * 52), FollowerInputs(PROPOSED, [], OLD)
    failed = follower.step(replace(situation, failure=SwitchFailure(2, "no hub", 19, is_outage)), 0.0)
    assert (failed.answer, failed.prepare) == (SwitchInfo(2, error="no hub", exit_code=19), None)
    assert follower.step(situation, rounds - 1) == failed
    assert follower.step(replace(situation, order=ORDERED), 1.0).prepare == NEW
    assert follower.step(situation, rounds).prepare == NEW


@pytest.mark.parametrize(("is_estimated", "lengths"), [(True, [4, 4]), (False, [6, 2])])
def test_a_switch_splits_evenly_unless_requests_have_timed_one_machine_as_slower(is_estimated, lengths):
    curve = Point(1, 1.0, 4096), Point(6, 6.0, 4096)
    fast = replace(answer(fits=6), profile=Profile(curve, curve, curve))
    slow = replace(fast, layer_seconds=2 * fast.layer_seconds)
    records = [node("a", fast), replace(node("b", slow), placement=PlacementInfo(is_estimated=is_estimated))]
    split = SplitChoice(8).choose(without_speed_noise(prospective_members(records, PROPOSED, 8)))
    assert [len(split.spans[record.peer]) for record in records] == lengths


HOST_PROPOSED, HOST_ORDERED = (replace(order, founder="a" * 52, proof=PUBLIC_PROOF) for order in (PROPOSED, ORDERED))
READY_PAIR = [node("a", answer(FIRST, is_ready=True)), node("b", answer(LAST, is_ready=True))]
FAILED = SwitchInfo(2, error="the hub refuses", exit_code=7)


def test_a_volunteers_failure_does_not_veto_the_hosts_switch():
    assert SwitchLeader("new", SIZE, 0.0).step([*READY_PAIR, node("c", FAILED)], HOST_PROPOSED, 1.0) is ModelTurn.ORDER


@pytest.mark.parametrize(
    ("records", "name"), [([READY_PAIR[0], node("c", FAILED)], "c"), ([node("a", FAILED), node("b", answer(fits=8))], "a")]
)
def test_the_failure_of_the_host_or_of_a_needed_volunteer_ends_the_switch_with_its_cause(records, name):
    error = SwitchLeader("new", SIZE, 0.0).step(records, HOST_PROPOSED, 1.0)
    assert (type(error), str(error)) == (ProcessFailed, f"on {name}: the hub refuses")


def test_only_a_host_goes_on_without_a_node_that_never_ends_its_download():
    records = [*READY_PAIR, node("c", answer(LAST))]
    for order, expected in ((HOST_PROPOSED, ModelTurn.ORDER), (PROPOSED, Downloads(2, 3, 0, 0))):
        leader = SwitchLeader("new", SIZE, 0.0)
        assert isinstance(leader.step(records, order, 1.0), Downloads)
        assert leader.step(records, order, 1.0 + STRAGGLER_ROUNDS) == expected


def test_a_hosts_switch_ends_although_a_ready_volunteer_never_loads():
    leader, idler = SwitchLeader("new", SIZE, 0.0), node("c", answer(LAST, is_ready=True))
    assert leader.step([*READY_PAIR, idler], HOST_PROPOSED, 1.0) is ModelTurn.ORDER
    records = [node("a", model=NEW, span=FIRST), node("b", model=NEW, span=LAST), idler]
    assert leader.step(records, HOST_ORDERED, 2.0) is ModelTurn.WAIT
    assert leader.step(records, HOST_ORDERED, 2.0 + STRAGGLER_ROUNDS) is ModelTurn.FINISH
