"""The guard, with blocking rounds of one second and two drafts."""

from itertools import groupby

from dsd_core.speculation.schedules.guard import MIN_FALLBACK_TOKENS, SlowdownGuard
from dsd_core.speculation.schedules.retry import MIN_PAUSE_TOKENS


def states(guard, token_seconds, *, right=False):
    """Whether the guard is engaged after each token."""
    now, engaged = 0.0, []
    for seconds in token_seconds:
        now += seconds
        guard.credit(2, is_right=right)
        if guard.engaged:
            guard.pause()
        else:
            guard.charge(now, 1.0)
        engaged.append(guard.engaged)
    return engaged


def test_pipelining_is_judged_against_blocking_on_the_same_tokens():
    assert not any(states(SlowdownGuard(), [0.9] * 200))
    assert any(states(SlowdownGuard(), [0.9] * 8, right=True)), "blocking would commit three of these per round"


def test_a_long_good_run_does_not_hide_a_slowdown():
    assert 1000 < states(SlowdownGuard(), [0.1] * 1000 + [3.0] * 10).index(True) <= 1005


def test_one_stall_does_not_engage_the_guard():
    assert not any(states(SlowdownGuard(), [1.0, 1.0, 60.0, 0.9, 0.9]))


def test_the_first_fallback_is_short_and_later_ones_are_long_and_double():
    lengths = [len(list(run)) for engaged, run in groupby(states(SlowdownGuard(), [2.0] * 900)) if engaged]
    assert lengths[:3] == [MIN_FALLBACK_TOKENS, MIN_PAUSE_TOKENS, 2 * MIN_PAUSE_TOKENS]


def test_requests_stop_ending_the_fallback_although_each_slowdown_takes_long_to_show():
    guard, starts_engaged = SlowdownGuard(), []
    for _ in range(4):
        guard.begin_request()
        guard.pause()
        starts_engaged.append(guard.engaged)
        states(guard, [1.1] * 50)
    assert starts_engaged == [False, False, True, True]


def test_a_guard_that_starts_engaged_ends_after_the_shortest_fallback():
    assert states(SlowdownGuard(engaged=True), [0.5] * 100).index(False) == MIN_FALLBACK_TOKENS - 1
