"""The model of the slowest stage's queue. By default a frame takes 10 ms there, and its verdicts 60 ms more."""

from math import inf

import pytest

from dsd_core.speculation.schedules.in_flight import Passage, StageQueue


def sent(queue: StageQueue, row: int, at: float) -> None:
    queue.send(Passage(frozenset({row}), at, service=0.010, rest=0.060, load=0.5))


def test_a_frame_occupies_the_stage_from_its_sending() -> None:
    queue = StageQueue()
    sent(queue, 1, 1.0)
    assert queue.free_at == pytest.approx(1.010)
    sent(queue, 2, 1.002)
    assert queue.free_at == pytest.approx(1.020)
    sent(queue, 3, 1.5)
    assert queue.free_at == pytest.approx(1.510)


@pytest.mark.parametrize("late", [-0.004, 0.0, 0.030])
def test_an_answer_reschedules_later_frames(late: float) -> None:
    queue = StageQueue()
    for row in (1, 2, 3):
        sent(queue, row, 1.0)
    passage = queue.answer([1], 1.070 + late)
    assert passage is not None
    assert passage.rows == {1}
    assert queue.free_at == pytest.approx(1.030 + late)


def test_a_frame_does_not_start_before_it_is_sent() -> None:
    queue = StageQueue()
    sent(queue, 1, 1.0)
    sent(queue, 2, 1.009)
    queue.answer([1], 1.050)
    assert queue.free_at == pytest.approx(1.019)


def test_frames_older_than_an_answered_one_are_treated_as_dropped() -> None:
    queue = StageQueue()
    for row in (1, 2, 3):
        sent(queue, row, 1.0)
    assert queue.answer([2, None], 1.080) is not None
    assert queue.answer([1], 1.081) is None
    assert queue.free_at == pytest.approx(1.030)


def test_an_unknown_answer_is_ignored() -> None:
    queue = StageQueue()
    sent(queue, 1, 1.0)
    assert queue.answer([7, None], 1.01) is None
    assert queue.answer([], 1.01) is None
    assert queue.free_at == pytest.approx(1.010)


def test_rejected_frames_that_have_not_started_free_the_stage() -> None:
    queue = StageQueue()
    for row in (1, 2, 3):
        sent(queue, row, 1.0)
    queue.abandon(1.015)
    assert queue.free_at == pytest.approx(1.020)
    assert queue.next_due(1.015) == inf, "the verdicts of refuted frames are not awaited"


def test_late_verdicts_are_no_longer_expected() -> None:
    queue = StageQueue()
    sent(queue, 1, 1.0)
    sent(queue, 2, 1.0)
    assert queue.next_due(1.0) == pytest.approx(1.070, abs=1e-3)
    assert queue.next_due(1.075) == pytest.approx(1.080, abs=1e-3)
    assert queue.next_due(1.1) == inf
