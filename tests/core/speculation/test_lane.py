import pytest

from dsd_core.errors import ProtocolError
from dsd_core.speculation.frames import Frame, FrameRow
from dsd_core.speculation.ids import ROOT, LaneId
from dsd_core.speculation.lane import Lane
from dsd_core.speculation.round_clock import RoundClock
from dsd_core.speculation.tree import TokenTree


def committed(*tokens: int) -> TokenTree:
    tree = TokenTree()
    for token in tokens:
        tree.commit(tree.add(tree.tip.id, token))
    return tree


def a_lane() -> Lane:
    return Lane(LaneId(1), RoundClock(10.0))


def send_path(lane: Lane, tree: TokenTree) -> Frame:
    return lane.frame([(node, False) for node in lane.missing_path(tree)], keep=tree.tip)


def test_a_lane_numbers_its_rows_and_sends_each_token_once() -> None:
    tree = committed(5, 6)
    lane = a_lane()
    assert [node.token for node in lane.missing_path(tree)] == [5, 6]
    assert send_path(lane, tree) == Frame((FrameRow(1, 0, 5, False), FrameRow(2, 1, 6, False)), keep=2)
    assert lane.missing_path(tree) == []


def test_a_lanes_drafts_are_the_live_drafts_that_were_sent_to_it() -> None:
    tree = committed(5, 6)
    lane, (right, wrong) = a_lane(), [tree.add(2, token) for token in (7, 8)]
    assert list(lane.drafts(tree)) == [], "it has not seen the tip"
    send_path(lane, tree)
    lane.frame([(right, True), (wrong, True)], keep=tree.tip)
    below = tree.add(right.id, 9)
    assert set(lane.drafts(tree)) == {right.id, wrong.id}
    lane.frame([(below, True)], keep=tree.tip)
    tree.commit(right)
    assert list(lane.drafts(tree)) == [below.id], "what was beside the tip is gone"
    tree.rewind(1)
    assert list(lane.drafts(tree)) == []


def test_row_ids_increase_even_if_tree_tokens_are_sent_out_of_order() -> None:
    """A second lane is sent its own subset: here the tree's token 4 before its token 3."""
    tree = committed(5, 6)
    older, newer = tree.add(2, 7), tree.add(2, 8)
    lane = a_lane()
    send_path(lane, tree)
    assert lane.frame([(newer, True)], keep=tree.tip).nodes == (FrameRow(3, 2, 8, True),)
    assert lane.frame([(older, True)], keep=tree.tip).nodes == (FrameRow(4, 2, 7, True),)
    assert lane.node(3) == newer.id
    assert lane.node(4) == older.id


def test_only_the_end_of_the_path_is_missing_after_a_rewind() -> None:
    tree = committed(5, 6, 7)
    lane = a_lane()
    send_path(lane, tree)
    tree.rewind(1)
    tree.commit(tree.add(tree.tip.id, 8))
    assert [node.token for node in lane.missing_path(tree)] == [8]
    assert send_path(lane, tree) == Frame((FrameRow(4, 1, 8, False),), keep=4)


def test_a_verdict_for_an_unsent_token_is_a_protocol_error() -> None:
    with pytest.raises(ProtocolError, match="tree token 1, which was never sent"):
        a_lane().node(1)


def test_dropped_tokens_are_forgotten_once_they_are_the_majority() -> None:
    tree = committed(5)
    lane = a_lane()
    send_path(lane, tree)
    dropped = [tree.add(1, token) for token in range(100)]
    lane.frame([(node, True) for node in dropped], keep=tree.tip)
    kept = dropped[50]
    tree.commit(kept)
    lane.forget_dropped(tree)
    assert lane.node(2 + 49) is None
    assert not lane.has_seen(dropped[0].id)
    assert lane.node(2 + 50) == kept.id
    assert lane.has_seen(kept.id)
    assert lane.has_seen(ROOT)
    assert lane.node(1) == 1
    assert lane.frame([(tree.add(kept.id, 7), True)], keep=kept) == Frame((FrameRow(102, 52, 7, True),), keep=52)


def test_a_few_dropped_tokens_are_not_forgotten() -> None:
    tree = committed(5)
    lane = a_lane()
    send_path(lane, tree)
    rejected = tree.add(1, 8)
    lane.frame([(rejected, True)], keep=tree.tip)
    tree.commit(tree.add(1, 9))
    lane.forget_dropped(tree)
    assert lane.node(2) == rejected.id


def test_a_cached_prefix_is_not_sent_again() -> None:
    lane, tree = Lane(LaneId(1), RoundClock(10.0), held=(5, 6, 7), highest=4), committed(5, 6, 9, 10)
    lane.match_cached_prefix(tree)
    assert [node.token for node in lane.missing_path(tree)] == [9, 10]
    frame = send_path(lane, tree)
    assert frame == Frame((FrameRow(5, 2, 9, False), FrameRow(6, 5, 10, False)), keep=6), "some stage has a node 4"


def test_the_tip_is_sent_even_if_it_is_cached() -> None:
    lane, tree = Lane(LaneId(1), RoundClock(10.0), held=(5, 6, 7)), committed(5, 6)
    lane.match_cached_prefix(tree)
    assert [node.token for node in lane.missing_path(tree)] == [6]


def test_the_cached_prefix_is_not_matched_until_there_is_a_prompt() -> None:
    lane = Lane(LaneId(1), RoundClock(10.0), held=(5, 6))
    lane.match_cached_prefix(TokenTree())
    tree = committed(5, 6, 7)
    lane.match_cached_prefix(tree)
    assert [node.token for node in lane.missing_path(tree)] == [7]
