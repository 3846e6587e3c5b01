"""How a stage divides sessions into groups, and how long a group waits for a session. A pass takes one second."""

import math

import pytest

from dsd_core.speculation.frames import NO_TIME, Frame, Sharing
from dsd_core.wire.codec import frame_from_wire, frame_to_wire, time_from_wire, verdicts_to_wire
from dsd_node.stage.groups import FOLLOW_SHARE, UNSHARED_BATCHES, Groups

AT_ONCE = -math.inf


def arrive(stage, sessions, now, groups=2, wanted_rows=4, upstream=2):
    for session in sessions:
        stage.on_frame(session, now, Frame((), 0, groups=groups, wanted_rows=wanted_rows), upstream)


def run_pass(stage, waiting, now):
    taken = stage.take(waiting, now, 1.0)
    for session in taken:
        stage.on_result(session, now + 1)
    return "".join(taken)


@pytest.fixture
def stage():
    """A first stage at time 2, which has computed the groups ab and cd. Session a has returned."""
    stage = Groups(is_first=True)
    arrive(stage, "abcd", 0)
    assert (run_pass(stage, "abcd", 0), run_pass(stage, "cd", 1)) == ("ab", "cd")
    arrive(stage, "a", 2)
    return stage


def test_a_frame_waits_until_its_group_is_complete(stage):
    assert stage.ready_at("a", 1.0) > 2
    arrive(stage, "b", 2.1)
    assert stage.ready_at("ab", 1.0) == AT_ONCE


def test_a_session_with_two_queued_frames_gets_its_pass():
    """The scheduler would otherwise ask again for ever, and block its event loop."""
    stage = Groups(is_first=True)
    arrive(stage, "ab", 0)
    assert set(stage.take("aba", 0, 1.0)) == {"a"}


def test_a_stalled_session_holds_up_its_group_once_for_one_pass(stage):
    assert stage.ready_at("a", 1.0) == 3
    run_pass(stage, "a", 3)
    for now, group in enumerate(["cd", "a"] * 4, start=4):
        arrive(stage, group, now)
        assert stage.ready_at(group, 1.0) == AT_ONCE
        assert run_pass(stage, group, now) == group
    assert stage.sharing("a", 1, 0).decoding == 3


def test_a_cancelled_session_is_not_waited_for(stage):
    stage.discard("b")
    assert stage.ready_at("a", 1.0) == AT_ONCE


def test_a_session_that_was_slow_to_return_is_not_waited_for(stage):
    arrive(stage, "b", 6)
    run_pass(stage, "ab", 6)
    arrive(stage, "cd", 7)
    run_pass(stage, "cd", 7)
    arrive(stage, "a", 8)
    assert stage.ready_at("a", 1.0) == AT_ONCE


def test_a_frame_without_a_group_neither_waits_nor_is_left_for_the_next_pass(stage):
    arrive(stage, "x", 2, groups=0, wanted_rows=0)
    assert stage.ready_at("ax", 1.0) == AT_ONCE
    arrive(stage, "bc", 2)
    assert run_pass(stage, "abcx", 2) == "abx"


def test_one_client_decides_neither_the_groups_nor_the_frame_size(stage):
    arrive(stage, "b", 2, groups=64, wanted_rows=10**9)
    assert run_pass(stage, "ab", 2) == "ab"
    assert stage.sharing("a", 2, 4).usual_rows == 4


def test_a_later_stage_waits_briefly_for_the_frames_of_the_same_upstream_pass():
    stage = Groups(is_first=False)
    arrive(stage, "abc", 0)
    run_pass(stage, "abc", 0)
    arrive(stage, "a", 2)
    assert stage.ready_at("a", 1.0) == 2 + FOLLOW_SHARE
    arrive(stage, "c", 2)
    assert stage.ready_at("ac", 1.0) == AT_ONCE


def test_a_backend_that_computes_sessions_one_by_one_invites_no_groups(stage):
    for _ in range(UNSHARED_BATCHES):
        assert stage.sharing("a", 1, 0).decoding == 4
        stage.on_batch(sessions=2, passes=2)
    assert stage.sharing("a", 1, 0).decoding == 0


@pytest.mark.parametrize(
    ("sessions", "cells", "wants_chains"),
    [("abcd", 32_000, True), ("abcd", 8000, False), ("abcdefgh", 16_000, True), ("ab", 100_000, False), ("abcd", 0, False)],
)
def test_chains_are_wanted_if_a_group_has_many_cells_to_skip(sessions, cells, wants_chains):
    stage = Groups(is_first=True)
    arrive(stage, sessions, 0)
    for session in sessions:
        stage.on_result(session, 1, cells)
    assert stage.sharing("a", 2, 4).wants_chains == wants_chains


def test_chains_are_wanted_only_if_every_stage_gains_from_them():
    gains, frame = Sharing(2, 5, 4, 5, wants_chains=True), Frame((), 0)
    message = frame_to_wire(frame, NO_TIME.plus(0.03, 1, gains))
    assert time_from_wire(message).plus(0.03, 1, gains).sharing.wants_chains
    assert not time_from_wire(message).plus(0.03, 1, Sharing(2, 5, 4, 5)).sharing.wants_chains
    assert time_from_wire(verdicts_to_wire((), NO_TIME.plus(0.03, 1, gains))).sharing == gains
    message.ClearField("wants_chains")
    assert not time_from_wire(message).plus(0.03, 1, gains).sharing.wants_chains


def test_a_stage_that_drops_the_report_keeps_its_pipeline_from_forming_groups():
    frame, sharing = Frame((), 0, groups=2, wanted_rows=5), Sharing(2, 5, 4, 5)
    message = frame_to_wire(frame, NO_TIME.plus(0.03, 1, sharing))
    assert frame_from_wire(message, vocab_size=1) == frame
    assert time_from_wire(message).plus(0.03, 1, sharing).sharing == sharing
    message.ClearField("decoding_sessions")
    assert time_from_wire(message).plus(0.03, 1, sharing).sharing.decoding == 0
