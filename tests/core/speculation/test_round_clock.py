import pytest

from dsd_core.speculation.round_clock import RoundClock


def rounds(clock: RoundClock, seconds: float, count: int) -> None:
    for number in range(count):
        clock.sent(number, now=100.0 * number)
        assert clock.measure(number, 100.0 * number + seconds) == pytest.approx(seconds)


def test_the_timeout_is_the_maximum_before_any_round_is_measured() -> None:
    clock = RoundClock(60.0)
    clock.wait(1.0)
    assert clock.deadline == 61.0


def test_the_timeout_of_a_fast_lane_is_two_seconds() -> None:
    clock = RoundClock(60.0)
    rounds(clock, 0.05, 3)
    clock.wait(1.0)
    assert clock.deadline == 3.0


def test_the_timeout_of_a_slow_lane_is_eight_rounds_up_to_the_maximum() -> None:
    clock = RoundClock(60.0)
    rounds(clock, 1.0, 3)
    clock.wait(1.0)
    assert clock.deadline == pytest.approx(9.0)
    rounds(clock, 20.0, 50)
    clock.wait(1.0)
    assert clock.deadline == 61.0


def test_the_timeout_adapts_to_measured_round_times() -> None:
    clock = RoundClock(60.0)
    rounds(clock, 4.0, 1)
    rounds(clock, 0.5, 100)
    clock.wait(0.0)
    assert clock.deadline == pytest.approx(4.0, rel=0.01)


def test_a_prefill_gets_the_maximum_timeout_for_each_frame() -> None:
    clock = RoundClock(10.0)
    rounds(clock, 0.05, 3)
    clock.wait(1.0, frames_to_catch_up=3)
    assert clock.deadline == 31.0
    clock.restart_timeout(5.0)
    assert clock.deadline == 35.0


def test_the_timeout_restarts_once_if_the_client_itself_was_paused() -> None:
    clock = RoundClock(10.0)
    clock.wait(0.0)
    assert not clock.is_overdue(9.9)
    assert clock.is_overdue(10.0)
    assert not clock.is_overdue(14.0)
    assert not clock.is_overdue(23.9)
    assert clock.is_overdue(24.0)
    assert clock.is_overdue(40.0)
    clock.wait(41.0)
    assert not clock.is_overdue(60.0)


def test_a_standby_frame_sets_the_timeout_but_is_not_reported_as_a_round() -> None:
    clock = RoundClock(60.0)
    clock.sent(7, now=0.0, is_round=False)
    assert clock.measure(7, 0.5) is None
    clock.wait(1.0)
    assert clock.deadline == pytest.approx(5.0)


def test_a_frame_is_not_measured_twice_or_after_it_was_forgotten() -> None:
    clock = RoundClock(60.0)
    rounds(clock, 1.0, 1)
    assert clock.measure(0, 9.0) is None
    clock.sent(5, now=0.0)
    clock.forget_flights()
    assert clock.measure(5, 1.0) is None
