from dsd_core.speculation.ids import LaneId
from dsd_core.speculation.lane import Lane
from dsd_core.speculation.round_clock import RoundClock
from dsd_core.speculation.schedules.blocking import BlockingPolicy
from dsd_core.speculation.schedules.policy import Plain, Propose, Verify, View
from dsd_core.speculation.tree import TokenTree


def a_view(*drafts: int, tip_sent: bool = False, **changes: object) -> View:
    tree = TokenTree()
    tree.commit(tree.add(tree.tip.id, 5))
    parent = tree.tip.id
    for token in drafts:
        parent = tree.add(parent, token).id
    lane = Lane(LaneId(1), RoundClock(10.0))
    if tip_sent:
        lane.frame([(tree.tip, True)], keep=tree.tip)
    usual = {"is_prompt": False, "drafting": False, "remaining": 10, "now": 0.0, "capacity": 64, "chunk": 512}
    return View(**{"tree": tree, "lanes": (lane,)} | usual | changes)


def test_plain_decoding_sends_the_tip_once() -> None:
    assert list(Plain().moves(a_view())) == [Verify(1)]
    assert list(Plain().moves(a_view(tip_sent=True))) == []


def test_blocking_drafts_then_sends_then_waits() -> None:
    policy = BlockingPolicy(3)
    assert list(policy.moves(a_view())) == [Propose((1,), 3)]
    assert list(policy.moves(a_view(drafting=True))) == []
    assert list(policy.moves(a_view(7, 8))) == [Verify(1, (2, 3))]
    assert list(policy.moves(a_view(7, 8, tip_sent=True))) == []


def test_blocking_sends_a_prompt_at_once() -> None:
    assert list(BlockingPolicy(3).moves(a_view(is_prompt=True))) == [Verify(1), Propose((1,), 3)]
    assert list(BlockingPolicy(0).moves(a_view(is_prompt=True))) == [Verify(1)]


def test_blocking_drafts_no_more_than_can_still_be_used() -> None:
    policy = BlockingPolicy(3)
    assert list(policy.moves(a_view(remaining=3))) == [Propose((1,), 2)]
    assert list(policy.moves(a_view(remaining=1))) == [Verify(1)]


def test_blocking_does_not_ask_twice_when_the_drafter_has_nothing() -> None:
    view = a_view()
    view.tree.tip.expanded = True
    assert list(BlockingPolicy(3).moves(view)) == [Verify(1)]
