"""Retry hints spread refused callers over time, at about the rate at which session slots become free."""

import pytest

from dsd_node.limits.retry_hints import MAX_HINT_SECONDS, MAX_SPACING_SECONDS, RetryHints


def a_crowd(appointments: RetryHints, callers: int, now: float) -> list[float]:
    return [appointments.make(now, soonest=2.0) for _ in range(callers)]


def test_the_first_hint_is_the_minimum_delay() -> None:
    assert RetryHints().make(now=7.0, soonest=2.0) == 2.0


def test_callers_are_told_to_return_sooner_if_slots_free_up_faster() -> None:
    def waits(every: float) -> list[float]:
        appointments = RetryHints()
        for number in range(100):
            appointments.freed(number * every)
        return a_crowd(appointments, 11, now=100 * every)

    fast, slow = waits(0.1), waits(0.4)
    assert fast == sorted(set(fast)), "no two callers return at once"
    assert fast[0] == slow[0]
    assert all(sooner < later for sooner, later in zip(fast[1:], slow[1:], strict=True))


def test_hints_are_capped_when_slots_rarely_free_up() -> None:
    appointments = RetryHints()
    appointments.freed(0.0)
    appointments.freed(10_000.0)
    waits = a_crowd(appointments, 1000, now=10_000.0)
    assert waits[1] - waits[0] == pytest.approx(MAX_SPACING_SECONDS)
    assert max(waits) == MAX_HINT_SECONDS


def test_expired_hints_do_not_delay_new_callers() -> None:
    appointments = RetryHints()
    a_crowd(appointments, 1000, now=0.0)
    assert appointments.make(now=60.0, soonest=2.0) == 2.0
